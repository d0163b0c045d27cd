//! Limits come before work: a tokenizer takes some 250 bytes of memory for each byte of a text, and a second for a megabyte.
//!
//! A long text is first counted in pieces, until it is certain to be too long. The pieces' tokens are never used, since
//! a cut changes them: a text that may fit is tokenized as a whole.

use super::{ChatFormat, FormatError};

/// Text that is counted at once, in 16 MiB. Shorter texts are not counted first, so their refusals have exact numbers.
const PIECE_LEN_BYTES: usize = 64 << 10;
/// More than the tokens that a cut adds, by splitting a word or the name of a special token.
const TOKENS_OF_CUT: usize = 64;
/// Texts that are not prompts may be longer than a small context: evaluations tokenize whole documents, and transcripts
/// are cut off later. So many tokens take about 130 MiB.
const TEXT_TOKENS_MAX: usize = 1 << 17;

impl ChatFormat {
    /// Most tokens of any text that is tokenized or decoded for a caller.
    #[must_use]
    pub fn text_tokens_max(&self) -> usize {
        self.context_len.max(TEXT_TOKENS_MAX)
    }

    /// Text to ids; special tokens in the text become their ids, and none is added.
    ///
    /// # Errors
    /// [`FormatError::TooLong`] for far more than [`Self::text_tokens_max`], [`FormatError::Encode`] when the tokenizer
    /// fails.
    pub fn encode(&self, text: &str) -> Result<Vec<u32>, FormatError> {
        self.encode_within(text, self.text_tokens_max())
    }

    /// As [`Self::encode`], with another limit. The result may still exceed it a little.
    pub(crate) fn encode_within(&self, text: &str, tokens_max: usize) -> Result<Vec<u32>, FormatError> {
        self.check_len(&[text], tokens_max)?;
        self.encode_whole(text)
    }

    pub(super) fn encode_whole(&self, text: &str) -> Result<Vec<u32>, FormatError> {
        if let Some(ids) = self.encode_broken(text) {
            return ids;
        }
        let encoding = self.tokenizer.encode_fast(text, false).map_err(|e| FormatError::Encode(e.to_string()))?;
        Ok(encoding.get_ids().to_vec())
    }

    /// Refuses `texts` if they have far more than `tokens_max` tokens together.
    pub(crate) fn check_len(&self, texts: &[impl AsRef<str>], tokens_max: usize) -> Result<(), FormatError> {
        check_pieces(texts, tokens_max, |piece| Ok(self.encode_whole(piece)?.len()))
    }
}

fn check_pieces(
    texts: &[impl AsRef<str>],
    tokens_max: usize,
    mut count: impl FnMut(&str) -> Result<usize, FormatError>,
) -> Result<(), FormatError> {
    let len_bytes: usize = texts.iter().map(|text| text.as_ref().len()).sum();
    if len_bytes <= tokens_max {
        return Ok(());
    }
    // A cut may also shift the groups in which a long run of characters is tokenized.
    let certainly_too_many = tokens_max.saturating_add(tokens_max / 8);
    let (mut piece, mut pieces, mut tokens) = (String::new(), 0, 0_usize);
    for mut rest in texts.iter().map(AsRef::as_ref) {
        while piece.len() + rest.len() >= PIECE_LEN_BYTES {
            let (head, tail) = rest.split_at(rest.floor_char_boundary(PIECE_LEN_BYTES - piece.len()));
            piece.push_str(head);
            tokens += count(&piece)?;
            pieces += 1;
            if tokens.saturating_sub(pieces * TOKENS_OF_CUT) > certainly_too_many {
                let about = tokens.max(tokens.saturating_mul(len_bytes) / (pieces * PIECE_LEN_BYTES));
                return Err(FormatError::TooLong { about, tokens_max });
            }
            piece.clear();
            rest = tail;
        }
        piece.push_str(rest);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::null::byte_format;

    #[test]
    fn counting_stops_in_the_first_piece_beyond_the_limit() {
        let (one, many) = (vec!["x".repeat(30 << 20)], vec!["x".repeat(1 << 10); 30 << 10]);
        for (texts, tokens_max, pieces) in [(&one, 8192, 1), (&many, 8192, 1), (&one, 200_000, 14)] {
            let mut counted = Vec::new();
            let refused = check_pieces(texts, tokens_max, |piece| {
                counted.push(piece.len());
                Ok(piece.len() / 4)
            });
            assert_eq!(refused, Err(FormatError::TooLong { about: (30 << 20) / 4, tokens_max }));
            assert_eq!(counted, vec![PIECE_LEN_BYTES; pieces]);
        }
    }

    #[test]
    fn a_text_that_just_fits_keeps_its_tokens_wherever_it_is_cut() {
        let format = byte_format(64).unwrap();
        let unit = "<|assistant|>é";
        for shift in 0..unit.len() {
            let text = "x".repeat(shift) + &unit.repeat(9000);
            let ids = format.encode_within(&text, shift + 3 * 9000).unwrap();
            assert!(ids == [vec![u32::from(b'x'); shift], [260, 0xc3, 0xa9].repeat(9000)].concat(), "{shift}");
        }
    }
}
