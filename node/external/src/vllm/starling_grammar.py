"""The tokens that the grammars of a batch allow, as one bit mask."""

import functools
import json
from collections.abc import Sequence

import llguidance
import llguidance.numpy
import numpy


class Vocabulary:
    """The bytes of each token as the node's own grammars see them. The last one stands for the end of a completion."""

    bos_token_id = None

    def __init__(self, path: str) -> None:
        with open(path, encoding="utf-8") as file:
            self.tokens = [bytes(token) for token in json.load(file)]
        self.eos_token_id = len(self.tokens) - 1

    def __call__(self, _text: bytes) -> list[int]:
        """llguidance tokenizes only text that it forces, and `no_forcing` turns that off."""
        return []


@functools.lru_cache(maxsize=1)
def tokenizer(path: str) -> llguidance.LLTokenizer:
    return llguidance.LLTokenizer(llguidance.TokenizerWrapper(Vocabulary(path)))


@functools.lru_cache(maxsize=16)
def compiled(vocabulary: str, source: str) -> llguidance.LLMatcher:
    return llguidance.LLMatcher(tokenizer(vocabulary), '%llguidance {"no_forcing": true}\n' + source, log_level=0)


@functools.cache
def executor() -> llguidance.LLExecutor:
    return llguidance.LLExecutor()


class Grammar:
    """A completion's place in its grammar. The node follows it too, and ends a completion that leaves the grammar."""

    def __init__(self, position: int, vocabulary: str, source: str, stop_token_ids: list[int]) -> None:
        self.matcher = compiled(vocabulary, source).deep_copy()
        self.position = position
        self.end_token = tokenizer(vocabulary).eos_token
        self.stop_token_ids = [token for token in stop_token_ids if token < self.end_token]

    def advance(self, tokens: list[int]) -> None:
        if tokens:
            self.matcher.consume_tokens(tokens)
            self.position += len(tokens)


def allowed(grammars: Sequence[Grammar], vocab_size: int) -> numpy.ndarray:
    """A row of 32-bit words for each grammar. The model's vocabulary may be larger or smaller than the tokenizer's."""
    end = grammars[0].end_token
    own = llguidance.numpy.allocate_token_bitmask(len(grammars), end + 1)
    llguidance.numpy.fill_next_token_bitmask_par(executor(), [(grammar.matcher, row) for row, grammar in enumerate(grammars)], own)
    bits = own.view(numpy.uint32)
    for words, grammar in zip(bits, grammars):
        may_end = int(words[end // 32]) >> end % 32 & 1
        for token in grammar.stop_token_ids:
            words[token // 32] = int(words[token // 32]) & ~(1 << token % 32) | may_end << token % 32
    known = min(end, vocab_size)
    whole, masks = known // 32, numpy.zeros((len(grammars), -(-vocab_size // 32)), numpy.uint32)
    masks[:, :whole] = bits[:, :whole]
    if known % 32:
        masks[:, whole] = bits[:, whole] & ((1 << known % 32) - 1)
    masks[~masks.any(axis=1)] = 2**32 - 1
    return masks.view(numpy.int32)
