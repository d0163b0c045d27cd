"""A logits processor for `vllm serve --logprobs-mode processed_logprobs`, which draws tokens as Starling defines it.

vLLM reports one log-probability of a token. Starling needs two, both over the whole vocabulary and before any bias,
penalty, grammar or truncation: at temperature 1, and at the request's. And its draw must be one that
a trainer can repeat. So every request asks vLLM for greedy decoding, and one that wants more has its settings in
`extra_args`. This processor draws the token, and replaces the row of logits with the result:

    column of the token      0
    the columns after it     -(OFFSET + number), for each number to report
    all other columns        -inf

The softmax leaves such a row as it is, so the numbers reach the node as top log-probabilities. `draw.rs` reads them.
An exception here would end the engine, so the node checks every setting.
"""

import functools
import json
import math
from dataclasses import dataclass, field
from typing import Any

import llguidance
import torch
from torch import Tensor
from vllm.v1.worker.gpu.sample.logits_processor.interface import LogitsContext, LogitsProcessor, LogitsProcRequestState

import starling_noise

# e^-32 vanishes beside 1 in float32, and sums of this size keep five decimals.
OFFSET = 32.0
# vLLM reports nothing below -9999, so larger numbers are cut and token ids are divided.
NUMBER_MAX = 9000.0
ID_DIVISOR = 128.0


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


class Grammar:
    """A completion's place in its grammar. The node follows it too, and ends a completion that leaves the grammar."""

    def __init__(self, position: int, vocabulary: str, source: str, stop_token_ids: list[int]) -> None:
        self.matcher = compiled(vocabulary, source).deep_copy()
        self.position = position
        self.stop_token_ids = stop_token_ids

    def allowed(self, sequence: Tensor, vocab_size: int) -> Tensor:
        """The tokens that may follow `sequence`. Reading its new tokens waits for the GPU."""
        if len(sequence) > self.position:
            self.matcher.consume_tokens(sequence[self.position :].tolist())
            self.position = len(sequence)
        mask = torch.frombuffer(bytearray(self.matcher.compute_logit_bias()), dtype=torch.uint8) != 0
        known = min(len(mask) - 1, vocab_size)
        allowed = torch.zeros(vocab_size, dtype=torch.bool)
        allowed[:known] = mask[:known]
        allowed[[token for token in self.stop_token_ids if token < known]] = mask[-1]
        return allowed if allowed.any() else ~allowed


@dataclass
class Request:
    """`Settings` of `draw.rs`."""

    temperature: float
    top_p: float
    top_k: int
    min_p: float
    presence_penalty: float
    frequency_penalty: float
    repetition_penalty: float
    logit_bias: list[tuple[int, float]]
    # The upper and the lower half.
    seed: tuple[int, int]
    completion_start: int
    top_logprobs: int
    grammar: dict[str, Any] | None
    place: Grammar | None = field(init=False)

    def __post_init__(self) -> None:
        self.place = Grammar(self.completion_start, **self.grammar) if self.grammar else None

    def key(self, length: int) -> int:
        """The key of the noise behind a sequence of `length` tokens."""
        return starling_noise.key_of(self.seed[0] << 32 | self.seed[1], length - self.completion_start)


class Sampling(LogitsProcessor):
    def __init__(self, _config: Any, req_states: LogitsProcRequestState) -> None:
        self.states = req_states
        self.requests: dict[int, Request] = {}
        # A device that draws wrongly fails now, and not in a trainer's check.
        starling_noise.kernel_for(self.tensor([0]).device)

    def add_request(self, req_idx: int, sampling_params: Any) -> bool:
        self.requests.pop(req_idx, None)
        if sampling_params.extra_args:
            self.requests[req_idx] = Request(**sampling_params.extra_args)
        return req_idx in self.requests

    def apply(self, logits: Tensor, ctx: LogitsContext) -> Tensor:
        # Without speculative decoding each request has one row.
        slots = ctx.idx_mapping_np.tolist()
        rows = [row for row, slot in enumerate(slots) if slot in self.requests]
        if not rows:
            return logits
        slots = [slots[row] for row in rows]
        requests = [self.requests[slot] for slot in slots]
        lengths = ctx.seq_lens_upper_bound_np[rows].tolist()
        index = self.tensor(rows, torch.int64)
        raw = logits[index]
        shaped = raw.clone()
        self.add_bias(shaped, requests)
        self.penalize(shaped, requests, slots, lengths)
        for row, request, slot, length in zip(shaped, requests, slots, lengths):
            if request.place:
                allowed = request.place.allowed(self.states.all_token_ids.gpu[slot, :length], len(row))
                row.masked_fill_(~allowed.to(row.device), -math.inf)
        divisor = self.column([r.temperature or 1.0 for r in requests])
        tokens = self.draw(shaped.div_(divisor), requests, lengths)
        del shaped
        report = self.report(raw, divisor, tokens, requests)
        columns = (tokens + torch.arange(report.shape[1], device=raw.device)) % raw.shape[1]
        return logits.index_copy_(0, index, raw.fill_(-math.inf).scatter_(1, columns, report))

    def tensor(self, values: list[Any], dtype: torch.dtype = torch.float32) -> Tensor:
        """Copies from pinned memory, which does not wait for the forward pass."""
        device = self.states.device
        return torch.tensor(values, dtype=dtype, device="cpu", pin_memory=device.type == "cuda").to(device, non_blocking=True)

    def column(self, values: list[Any], dtype: torch.dtype = torch.float32) -> Tensor:
        return self.tensor(values, dtype).unsqueeze(1)

    def add_bias(self, logits: Tensor, requests: list[Request]) -> None:
        places = [row * logits.shape[1] + token for row, r in enumerate(requests) for token, _ in r.logit_bias]
        if places:
            biases = [bias for r in requests for _, bias in r.logit_bias]
            logits.view(-1).index_add_(0, self.tensor(places, torch.int64), self.tensor(biases))

    def penalize(self, logits: Tensor, requests: list[Request], slots: list[int], lengths: list[int]) -> None:
        if all((r.presence_penalty, r.frequency_penalty, r.repetition_penalty) == (0, 0, 1) for r in requests):
            return
        tokens = self.states.all_token_ids.gpu[self.tensor(slots, torch.int64), : max(lengths)].long().clamp_(0, logits.shape[1] - 1)
        positions = torch.arange(tokens.shape[1], device=logits.device)
        in_sequence = positions < self.column(lengths, torch.int64)
        in_completion = in_sequence & (positions >= self.column([r.completion_start for r in requests], torch.int64))
        counts = torch.zeros_like(logits).scatter_add_(1, tokens, in_sequence.float())
        repetition = self.column([r.repetition_penalty for r in requests])
        logits.copy_(torch.where(counts > 0, torch.where(logits > 0, logits / repetition, logits * repetition), logits))
        counts.zero_().scatter_add_(1, tokens, in_completion.float())
        logits.addcmul_(counts, self.column([r.frequency_penalty for r in requests]), value=-1)
        logits.addcmul_(counts.clamp_(max=1), self.column([r.presence_penalty for r in requests]), value=-1)

    def draw(self, logits: Tensor, requests: list[Request], lengths: list[int]) -> Tensor:
        """A column of tokens."""
        # The API server imports this module too, and must not import the kernels.
        from vllm.v1.sample.ops.topk_topp_sampler import apply_top_k_top_p

        vocab_size = logits.shape[1]
        logits.nan_to_num_(nan=0.0, posinf=1e30, neginf=-math.inf)
        if any(r.min_p > 0 for r in requests):
            least = logits.amax(dim=1, keepdim=True) + self.column([r.min_p for r in requests]).log()
            logits.masked_fill_(logits < least, -math.inf)
        top_k, top_p = [min(r.top_k or vocab_size, vocab_size) for r in requests], [r.top_p for r in requests]
        logits = apply_top_k_top_p(
            logits, self.tensor(top_k, torch.int32) if min(top_k) < vocab_size else None, self.tensor(top_p) if min(top_p) < 1 else None
        )
        tokens = starling_noise.draw(logits, self.tensor([r.key(length) for r, length in zip(requests, lengths)], torch.int64))
        if any(r.temperature == 0 for r in requests):
            tokens = torch.where(self.tensor([r.temperature for r in requests]) == 0, logits.argmax(dim=1), tokens)
        return tokens.view(-1, 1)

    def report(self, raw: Tensor, divisor: Tensor, tokens: Tensor, requests: list[Request]) -> Tensor:
        """The values of the columns from the token's own on: 0, its two log-probabilities, then pairs of id and log-probability."""
        tempered = torch.log_softmax(raw / divisor, dim=1).gather(1, tokens)
        logprobs = torch.log_softmax(raw, dim=1)
        numbers = [-logprobs.gather(1, tokens), -tempered]
        if most := max(r.top_logprobs for r in requests):
            top = logprobs.topk(most, dim=1)
            numbers.append(torch.stack((top.indices / ID_DIVISOR, -top.values), dim=2).flatten(1))
        report = torch.cat([torch.zeros_like(tempered), -OFFSET - torch.cat(numbers, dim=1).clamp_(max=NUMBER_MAX)], dim=1)
        widths = self.column([3 + 2 * r.top_logprobs for r in requests], torch.int64)
        return report.masked_fill_(torch.arange(report.shape[1], device=raw.device) >= widths, -math.inf)
