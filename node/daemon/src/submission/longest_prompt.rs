//! Predicts from a prompt's bytes whether it is worth tokenizing, which takes most of the time of a large set's check.

/// What the prompts that were tokenized so far say about the others.
#[derive(Debug, Default)]
pub(super) struct LongestPrompt {
    tokens: usize,
    /// Tokens and bytes of the prompt with the most tokens per byte.
    densest: (usize, usize),
}

impl LongestPrompt {
    /// Takes in a prompt that fits the model's context.
    pub(super) fn add(&mut self, tokens: usize, len_bytes: usize) {
        self.tokens = self.tokens.max(tokens);
        if self.densest.0 == 0 || tokens * self.densest.1 > self.densest.0 * len_bytes {
            self.densest = (tokens, len_bytes);
        }
    }

    /// Whether a prompt may exceed the context, or would be the longest if it were as dense as the densest.
    pub(super) fn needs_tokens(&self, len_bytes: usize, context_len: usize) -> bool {
        // A byte becomes one token at most, unless the tokenizer adds tokens or expands characters.
        2 * len_bytes >= context_len || len_bytes * self.densest.0 >= self.tokens * self.densest.1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prompt_is_left_out_only_if_it_can_be_neither_the_longest_nor_too_long() {
        let mut longest = LongestPrompt::default();
        assert!(longest.needs_tokens(1, 8192), "nothing is known yet");
        longest.add(200, 800);
        assert_eq!([799, 800].map(|len_bytes| longest.needs_tokens(len_bytes, 8192)), [false, true]);
        longest.add(50, 100);
        longest.add(0, 0);
        longest.add(100, 700);
        assert_eq!([399, 400].map(|len_bytes| longest.needs_tokens(len_bytes, 8192)), [false, true]);
        assert_eq!([127, 128].map(|len_bytes| longest.needs_tokens(len_bytes, 256)), [false, true]);
    }
}
