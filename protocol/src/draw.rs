//! The draw of a token, which every engine makes and every trainer can repeat: the Gumbel-max trick with noise that is a
//! hash of the seed, the position in the completion and the token.
//!
//! ```text
//! key      = splitmix64(splitmix64(seed) + (position + 1) · 0x9e3779b97f4a7c15) >> 32
//! hash(v)  = fmix32(v · 0x9e3779b1 xor key)
//! noise(v) = −ln(−ln(1 − min((hash(v) + ½) / 2³², 1 − 2⁻²⁴)))
//! token    = the v with the highest logit(v) / temperature + noise(v); the lowest of several
//! ```
//!
//! `splitmix64` and `fmix32` are the finalizers of SplitMix64 and MurmurHash3. The shaders and `starling_noise.py`
//! compute the same, and are tested against [`TEST_VECTORS`].

/// Seed, position, token and their noise.
pub const TEST_VECTORS: [(u64, u32, u32, f32); 6] = [
    (0, 0, 0, -0.043_81),
    (1, 0, 1, 0.242_96),
    (42, 7, 1000, 2.053_85),
    (42, 7, 35_176, 12.802_19),
    (u64::MAX, 3, 151_935, 0.149_87),
    (1 << 63, 131_071, 49_151, 1.177_76),
];

/// Tokens that share one upper bound of their noise.
const BLOCK: usize = 128;

/// The noise of all tokens at one position of a completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Noise {
    /// All that a device needs to compute it.
    pub key: u32,
}

// The loop over the logits is inlined so that the engines compile it, which are optimized more than this crate.
impl Noise {
    /// The noise at `position`, counted from the completion's first token.
    #[must_use]
    pub fn at(seed: u64, position: u32) -> Self {
        let step = (u64::from(position) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Self { key: (splitmix64(splitmix64(seed).wrapping_add(step)) >> 32) as u32 }
    }

    /// The noise of one token: standard Gumbel, from −2.8 to 22.9.
    #[must_use]
    #[inline]
    pub fn of(self, token: u32) -> f32 {
        gumbel(self.hash(token))
    }

    #[inline]
    fn hash(self, token: u32) -> u32 {
        let x = token.wrapping_mul(0x9e37_79b1) ^ self.key;
        let x = (x ^ (x >> 16)).wrapping_mul(0x85eb_ca6b);
        let x = (x ^ (x >> 13)).wrapping_mul(0xc2b2_ae35);
        x ^ (x >> 16)
    }

    /// The drawn token and its score. `scale` is one over the temperature; a logit of minus infinity is never drawn.
    #[must_use]
    #[inline]
    pub fn draw(self, logits: &[f32], scale: f32) -> (u32, f32) {
        let mut best = (0, f32::NEG_INFINITY);
        for (first, block) in (0u32..).step_by(BLOCK).zip(logits.chunks(BLOCK)) {
            // The logarithms are the cost, and hardly any token could win even with the best noise of its block.
            #[expect(clippy::cast_possible_truncation, reason = "a small constant")]
            let bound = gumbel((0..BLOCK as u32).fold(u32::MAX, |least, i| least.min(self.hash(first + i))));
            for (token, logit) in (first..).zip(block) {
                if logit * scale + bound > best.1 {
                    let score = logit * scale + self.of(token);
                    if score > best.1 {
                        best = (token, score);
                    }
                }
            }
        }
        best
    }

    /// By how many nats `token` loses the draw; 0 if it is the drawn one. Its mean over the tokens that another
    /// distribution draws with this noise is that distribution's KL divergence from this one.
    #[must_use]
    #[inline]
    pub fn margin(self, logits: &[f32], scale: f32, token: u32) -> f32 {
        self.draw(logits, scale).1 - (logits[token as usize] * scale + self.of(token))
    }
}

fn splitmix64(x: u64) -> u64 {
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// Small hashes give the large noise by which rare tokens win, as f32 is finest near zero.
#[inline]
fn gumbel(hash: u32) -> f32 {
    let uniform = ((hash as f32 + 0.5) / 4_294_967_296.0).min(1.0 - f32::EPSILON / 2.0);
    -(-(-uniform).ln_1p()).ln()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logits(len: u16, spread: f32) -> Vec<f32> {
        (0..len).map(|i| spread * (f32::from(i) * 0.7).sin()).collect()
    }

    fn softmax(logits: &[f32], scale: f32) -> Vec<f64> {
        let weights: Vec<f64> = logits.iter().map(|x| f64::from(x * scale).exp()).collect();
        let sum: f64 = weights.iter().sum();
        weights.iter().map(|w| w / sum).collect()
    }

    /// Pearson's statistic in standard deviations from its mean.
    fn chi_squared(counts: &[u32], probabilities: &[f64]) -> f64 {
        let (n, freedom) = (f64::from(counts.iter().sum::<u32>()), counts.len() as f64 - 1.0);
        let sum: f64 = counts.iter().zip(probabilities).map(|(c, p)| (f64::from(*c) - n * p).powi(2) / (n * p)).sum();
        (sum - freedom) / (2.0 * freedom).sqrt()
    }

    #[test]
    fn the_noise_is_that_of_the_test_vectors() {
        for (seed, position, token, noise) in TEST_VECTORS {
            assert!((Noise::at(seed, position).of(token) - noise).abs() < 1e-5, "{seed} {position} {token}");
        }
        assert!((gumbel(0) - 22.87).abs() < 0.01 && (gumbel(u32::MAX) + 2.81).abs() < 0.01);
    }

    #[test]
    fn a_million_draws_fit_their_distribution() {
        let (logits, mut counts) = (logits(300, 2.0), vec![0; 300]);
        for i in 0..1_000_000 {
            counts[Noise::at(u64::from(i / 1000), i % 1000).draw(&logits, 1.25).0 as usize] += 1;
        }
        let deviation = chi_squared(&counts, &softmax(&logits, 1.25));
        assert!(deviation.abs() < 3.0, "{deviation}");
    }

    #[test]
    fn draws_of_neighbouring_positions_and_seeds_are_independent() {
        for (next_seed, next_position) in [(0, 1), (1, 0)] {
            let mut counts = vec![0; 256];
            for i in 0..100_000 {
                let draw = |seed: u32, position| Noise::at(seed.into(), position).draw(&[0.0; 16], 1.0).0 as usize;
                let (seed, position) = (2 * (i / 300), 2 * (i % 300));
                counts[16 * draw(seed, position) + draw(seed + next_seed, position + next_position)] += 1;
            }
            assert!(chi_squared(&counts, &[1.0 / 256.0; 256]).abs() < 3.0);
        }
    }

    #[test]
    fn the_bound_of_a_block_skips_no_winner() {
        for (position, spread) in (0..200).zip([0.0, 1.0, 8.0].into_iter().cycle()) {
            let (logits, noise) = (logits(5003, spread), Noise::at(7, position));
            let scores = (0..).zip(&logits).map(|(token, x)| (token, x + noise.of(token)));
            assert_eq!(Some(noise.draw(&logits, 1.0)), scores.max_by(|a, b| a.1.total_cmp(&b.1)));
        }
    }

    #[test]
    fn the_mean_margin_is_the_divergence_of_the_sampler() {
        let trainer = logits(200, 2.0);
        for size in [0.1, 0.4, 1.5] {
            let sampler: Vec<f32> =
                (0u16..).zip(&trainer).map(|(i, x)| x + size * (f32::from(i) * 2.3).cos()).collect();
            let divergence: f64 =
                softmax(&sampler, 1.0).iter().zip(softmax(&trainer, 1.0)).map(|(q, p)| q * (q / p).ln()).sum();
            let margin = |noise: Noise| f64::from(noise.margin(&trainer, 1.0, noise.draw(&sampler, 1.0).0));
            let mean = (0..50_000).map(|position| margin(Noise::at(3, position))).sum::<f64>() / 50_000.0;
            assert!((mean / divergence - 1.0).abs() < 0.1, "{mean} against {divergence}");
        }
    }
}
