//! Rotary positions in a configuration: the base of the frequencies, and their stretching for longer texts.

use serde_json::{Map, Value};

use super::{POSITIONS_MAX, field, number, present};
use crate::error::CheckpointError;

/// Rotary frequencies stretched for longer texts as in Llama 3.1 (`rope_type` `llama3`).
///
/// Waves longer than `original / low_freq_factor` positions are slowed by `factor`, waves shorter than `original /
/// high_freq_factor` stay, and the ones between are blended.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Llama3Scaling {
    /// Divisor of the slowest waves' frequency; at least 1.
    pub factor: f64,
    /// Above 0.
    pub low_freq_factor: f64,
    /// Above `low_freq_factor`.
    pub high_freq_factor: f64,
    /// Positions that the model was first trained on.
    pub original_max_position_embeddings: usize,
}

impl Llama3Scaling {
    /// The scaled frequency for an unscaled one, in radians per position.
    #[must_use]
    #[expect(clippy::cast_precision_loss, reason = "positions are below 2^24")]
    pub fn scale(&self, frequency: f64) -> f64 {
        let waves = self.original_max_position_embeddings as f64 * frequency / std::f64::consts::TAU;
        let kept = (waves - self.low_freq_factor) / (self.high_freq_factor - self.low_freq_factor);
        let kept = kept.clamp(0.0, 1.0);
        kept * frequency + (1.0 - kept) * frequency / self.factor
    }

    pub(super) fn validate(&self) -> Result<(), CheckpointError> {
        let refuse = |key: &str, expected: &str, got: f64| {
            Err(field("rope_scaling", format!("{key} {expected}"), format!("{key} = {got}")))
        };
        if !(self.factor.is_finite() && self.factor >= 1.0) {
            return refuse("factor", "of at least 1", self.factor);
        }
        if !(self.low_freq_factor.is_finite() && self.low_freq_factor > 0.0) {
            return refuse("low_freq_factor", "above 0", self.low_freq_factor);
        }
        if !(self.high_freq_factor.is_finite() && self.high_freq_factor > self.low_freq_factor) {
            return refuse("high_freq_factor", "above low_freq_factor", self.high_freq_factor);
        }
        if !(1..=POSITIONS_MAX).contains(&self.original_max_position_embeddings) {
            let expected = format!("original_max_position_embeddings from 1 to {POSITIONS_MAX}");
            return Err(field("rope_scaling", expected, self.original_max_position_embeddings));
        }
        Ok(())
    }
}

/// `rope_theta` and the scaling of a `config.json`. transformers 4 writes the base at the top and the scaling into
/// `rope_scaling`, transformers 5 both into `rope_parameters`; it reads all three, in this order, and a base beside a
/// scaling before one at the top.
///
/// # Errors
/// `Field` naming the key of a scaling that this engine does not have.
pub(super) fn read(root: &Map<String, Value>) -> Result<(f64, Option<Llama3Scaling>), CheckpointError> {
    let (mut theta, mut scaling) = (None, None);
    for name in ["rope_scaling", "rope_parameters"] {
        let Some(v) = present(root, name) else { continue };
        let Some(given) = v.as_object() else { return Err(field(name, "an object".into(), v)) };
        // transformers 5 may write one for each kind of layer, of which this engine has one kind.
        let given = match given.get("full_attention") {
            Some(Value::Object(of_layers)) => of_layers,
            _ if given.values().any(Value::is_object) => {
                return Err(field(name, "one of \"full_attention\"".into(), v));
            }
            _ => given,
        };
        if let Some(part) = present(given, "partial_rotary_factor")
            && part.as_f64() != Some(1.0)
        {
            return Err(field(name, "partial_rotary_factor 1, rotation of whole heads".into(), part));
        }
        if theta.is_none() && present(given, "rope_theta").is_some() {
            theta = Some(number(given, "rope_theta", 0.0)?);
        }
        scaling = scaling.or(read_scaling(name, given)?);
    }
    let theta = theta.map_or_else(|| number(root, "rope_theta", 10_000.0), Ok)?;
    Ok((theta, scaling))
}

fn read_scaling(name: &'static str, given: &Map<String, Value>) -> Result<Option<Llama3Scaling>, CheckpointError> {
    let kind = present(given, "rope_type").or_else(|| present(given, "type"));
    match kind.map(|k| k.as_str().unwrap_or_default()) {
        None | Some("default") => Ok(None),
        // Linear scaling by 1 changes nothing.
        Some("linear") if given.get("factor").and_then(Value::as_f64) == Some(1.0) => Ok(None),
        Some("llama3") => {
            let missing = |key: &str| field(name, format!("{key}, a number"), given.get(key).unwrap_or(&Value::Null));
            let get = |key: &str| given.get(key).and_then(Value::as_f64).ok_or_else(|| missing(key));
            let original = "original_max_position_embeddings";
            let positions = given.get(original).and_then(Value::as_u64).and_then(|n| usize::try_from(n).ok());
            Ok(Some(Llama3Scaling {
                factor: get("factor")?,
                low_freq_factor: get("low_freq_factor")?,
                high_freq_factor: get("high_freq_factor")?,
                original_max_position_embeddings: positions.ok_or_else(|| missing(original))?,
            }))
        }
        Some(_) => Err(field(name, "rope_type \"default\" or \"llama3\"".into(), kind.unwrap_or(&Value::Null))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// transformers 4 and 5, and programs that write for both, keep base and scaling in different places.
    #[test]
    fn the_base_is_found_wherever_it_stands() {
        let read = |v: Value| read(v.as_object().unwrap());
        let theta = |v: Value| read(v).unwrap().0;
        let close = |v: Value, want: f64| assert!((theta(v.clone()) - want).abs() < 1e-9, "{v}");
        close(json!({}), 1e4);
        close(json!({ "rope_theta": 5e5 }), 5e5);
        close(json!({ "rope_parameters": { "rope_type": "default", "rope_theta": 1e6 } }), 1e6);
        close(json!({ "rope_scaling": null, "rope_theta": 1e4, "rope_parameters": { "rope_theta": 1e6 } }), 1e6);
        close(json!({ "rope_scaling": { "type": "default", "rope_theta": 1e6 }, "rope_theta": 1e4 }), 1e6);
        close(json!({ "rope_scaling": { "type": "linear", "factor": 1.0 }, "rope_theta": 1e6 }), 1e6);
        close(json!({ "rope_parameters": { "full_attention": { "rope_type": "default", "rope_theta": 1e6 } } }), 1e6);
        let refused = |v: Value| read(v).unwrap_err().to_string();
        let e = refused(json!({ "rope_parameters": { "sliding_attention": { "rope_theta": 1e6 } } }));
        assert!(e.contains("`rope_parameters`: expected one of \"full_attention\""), "{e}");
        let e = refused(json!({ "rope_parameters": { "rope_theta": 1e6, "partial_rotary_factor": 0.5 } }));
        assert!(e.contains("`rope_parameters`: expected partial_rotary_factor 1"), "{e}");
        let llama3 = json!({ "rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
            "original_max_position_embeddings": 8192 });
        let (theta, scaling) = read(json!({ "rope_scaling": llama3, "rope_theta": 5e5 })).unwrap();
        assert!((theta - 5e5).abs() < 1e-9 && scaling.is_some_and(|s| (s.factor - 8.0).abs() < 1e-9));
    }

    /// Llama 3.1's numbers: waves shorter than 2048 positions stay, waves longer than 8192 are eight times slower.
    #[test]
    fn llama3_scaling_keeps_fast_waves_and_slows_slow_ones() {
        let scaling = Llama3Scaling {
            factor: 8.0,
            low_freq_factor: 1.0,
            high_freq_factor: 4.0,
            original_max_position_embeddings: 8192,
        };
        let wave = |positions: f64| std::f64::consts::TAU / positions;
        let close = |a: f64, b: f64| assert!((a / b - 1.0).abs() < 1e-12, "{a} against {b}");
        close(scaling.scale(wave(100.0)), wave(100.0));
        close(scaling.scale(wave(2048.0)), wave(2048.0));
        close(scaling.scale(wave(8192.0)), wave(8192.0 * 8.0));
        close(scaling.scale(wave(1e5)), wave(8e5));
        // Half way in waves per original length: (2.5 - 1) / 3 = 0.5.
        let middle = wave(8192.0 / 2.5);
        close(scaling.scale(middle), 0.5 * middle + 0.5 * middle / 8.0);
    }
}
