"""A logits processor for `vllm serve --logprobs-mode processed_logprobs`, which draws tokens as Starling defines it.

vLLM reports one log-probability of a token. Starling needs three, all before any bias, penalty or truncation: at
temperature 1, at the request's, and at the request's among the tokens that its grammar allows. And its draw must be one that
a trainer can repeat. So every request asks vLLM for greedy decoding, and one that wants more has its settings in
`extra_args`. This processor applies them, and `starling_draw.py` draws the token and reports it.

An exception here would end the engine, so the node checks every setting.
"""

import itertools
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor
from vllm.v1.worker.gpu.sample.logits_processor.interface import LogitsContext, LogitsProcessor, LogitsProcRequestState

import starling_draw
import starling_grammar
import starling_noise
from starling_draw import Row
from starling_grammar import Grammar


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
    has_penalties: bool = field(init=False)
    # Whether its draw needs a changed copy of its logits.
    is_shaped: bool = field(init=False)

    def __post_init__(self) -> None:
        self.place = Grammar(self.completion_start, **self.grammar) if self.grammar else None
        self.has_penalties = (self.presence_penalty, self.frequency_penalty, self.repetition_penalty) != (0, 0, 1)
        self.is_shaped = bool(self.has_penalties or self.logit_bias)

    def key(self, length: int) -> int:
        """The key of the noise behind a sequence of `length` tokens."""
        return starling_noise.key_of(self.seed[0] << 32 | self.seed[1], length - self.completion_start)


class Entry(NamedTuple):
    """A request in a step."""

    request: Request
    slot: int
    length: int
    row: Row


class Sampling(LogitsProcessor):
    def __init__(self, _config: Any, req_states: LogitsProcRequestState) -> None:
        self.states = req_states
        self.requests: dict[int, Request] = {}
        self.no_masks = self.tensor([[0]], torch.int32)
        self.draw = starling_draw.choose(self.no_masks.device)

    @classmethod
    def validate_params(cls, sampling_params: Any) -> None:
        """Names the columns of the report, which spares vLLM a top-k search of 20 kernels.

        A request cannot do that itself: vLLM's route streams log-probabilities only if `logprobs` is set, and has read it by now.
        """
        if sampling_params.extra_args and sampling_params.logprobs and not sampling_params.extra_args["top_logprobs"]:
            sampling_params.logprobs, sampling_params.logprob_token_ids = None, [0, 1, 2, 3]

    def add_request(self, req_idx: int, sampling_params: Any) -> bool:
        self.requests.pop(req_idx, None)
        if sampling_params.extra_args:
            self.requests[req_idx] = Request(**sampling_params.extra_args)
        return req_idx in self.requests

    def apply(self, logits: Tensor, ctx: LogitsContext) -> Tensor:
        entries, mask_rows = [], itertools.count()
        # Without speculative decoding each request has one row.
        for row, (slot, length) in enumerate(zip(ctx.idx_mapping_np.tolist(), ctx.seq_lens_upper_bound_np.tolist())):
            if r := self.requests.get(slot):
                settings = r.temperature == 0, r.temperature or 1.0, r.top_k, r.top_p, r.min_p
                entries.append(Entry(r, slot, length, Row(row, row, next(mask_rows) if r.place else -1, r.key(length), *settings)))
        masks = self.masks(entries, logits.shape[1])
        self.report(logits, logits, masks, [entry for entry in entries if not entry.request.is_shaped])
        shaped = [entry for entry in entries if entry.request.is_shaped]
        for chunk in starling_draw.chunks(len(shaped), logits.shape[1]):
            own = [e._replace(row=e.row._replace(score_row=i)) for i, e in enumerate(shaped[chunk])]
            self.report(logits, self.scores(logits, shaped[chunk]), masks, own)
        return logits

    def report(self, logits: Tensor, scores: Tensor, masks: Tensor, entries: list[Entry]) -> None:
        if rows := [entry.row for entry in entries if not entry.request.top_logprobs]:
            self.draw(logits, scores, masks, rows)
        listing = [entry for entry in entries if entry.request.top_logprobs]
        starling_draw.draw_unfused(logits, scores, masks, [e.row for e in listing], [e.request.top_logprobs for e in listing])

    def masks(self, entries: list[Entry], vocab_size: int) -> Tensor:
        """Reading the new tokens of all grammars waits for the GPU once."""
        places = [(e.request.place, e.slot, range(e.request.place.position, e.length)) for e in entries if e.request.place]
        if not places:
            return self.no_masks
        if unread := [(slot, position) for _, slot, positions in places for position in positions]:
            tokens = iter(self.states.all_token_ids.gpu[self.tensor(unread, torch.int64).unbind(1)].tolist())
            for grammar, _, positions in places:
                grammar.advance([*itertools.islice(tokens, len(positions))])
        return self.tensor(starling_grammar.allowed([grammar for grammar, _, _ in places], vocab_size), torch.int32)

    def scores(self, logits: Tensor, entries: list[Entry]) -> Tensor:
        """A copy of the entries' logits with their biases and penalties."""
        requests = [entry.request for entry in entries]
        scores = logits[self.tensor([entry.row.row for entry in entries], torch.int64)]
        self.add_bias(scores, requests)
        self.penalize(scores, requests, [entry.slot for entry in entries], [entry.length for entry in entries])
        return scores

    def tensor(self, values: Any, dtype: torch.dtype = torch.float32) -> Tensor:
        return starling_draw.upload(values, self.states.device, dtype)

    def column(self, values: list[Any], dtype: torch.dtype = torch.float32) -> Tensor:
        return self.tensor(values, dtype).unsqueeze(1)

    def add_bias(self, logits: Tensor, requests: list[Request]) -> None:
        places = [row * logits.shape[1] + token for row, r in enumerate(requests) for token, _ in r.logit_bias]
        if places:
            biases = [bias for r in requests for _, bias in r.logit_bias]
            logits.view(-1).index_add_(0, self.tensor(places, torch.int64), self.tensor(biases))

    def penalize(self, logits: Tensor, requests: list[Request], slots: list[int], lengths: list[int]) -> None:
        if not any(r.has_penalties for r in requests):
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
