"""Draws a token from each row of logits, and replaces the row with the result:

    column of the token        0
    the first other columns    -(OFFSET + number), for each number to report
    the remaining columns      -inf

The softmax leaves such a row as it is, so the numbers reach the node as log-probabilities. `draw.rs` reads them.

Each column costs vLLM's API server several Python objects. So if the numbers are equal, as at temperature 1 without a mask,
only the first other column is set, to -log(1 + OFFSET / (1 + number)). The token's own log-probability then tells the number.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

import starling_noise

# e^-32 vanishes beside 1 in float32, and sums of this size keep five decimals.
OFFSET = 32.0
# vLLM reports nothing below -9999, so larger numbers are cut and token ids are divided.
NUMBER_MAX = 9000.0
ID_DIVISOR = 128.0
# Logits that are copied at a time, which bounds the memory whatever the batch is.
CHUNK_LOGITS = 1 << 22


class Row(NamedTuple):
    """The draw takes `scores[score_row] / temperature` within `masks[mask_row]`, and the log-probabilities `logits[row]`."""

    row: int
    score_row: int
    # -1 allows all tokens.
    mask_row: int
    key: int
    is_greedy: bool
    temperature: float
    top_k: int = 0
    top_p: float = 1.0
    min_p: float = 0.0


Draw = Callable[[Tensor, Tensor, Tensor, Sequence[Row]], None]


def upload(values: Any, device: torch.device, dtype: torch.dtype = torch.float32) -> Tensor:
    """Copies from pinned memory, which does not wait for the forward pass."""
    host = torch.as_tensor(values, dtype=dtype, device="cpu")
    return host.pin_memory().to(device, non_blocking=True) if device.type == "cuda" else host


def chunks(count: int, vocab_size: int) -> list[slice]:
    rows = max(1, CHUNK_LOGITS // vocab_size)
    return [slice(start, start + rows) for start in range(0, count, rows)]


def forbid(scores: Tensor, masks: Tensor, mask_rows: Sequence[int]) -> None:
    if max(mask_rows) >= 0:
        index = upload(mask_rows, scores.device, torch.int64)
        words = masks[index].masked_fill_(index[:, None] < 0, -1)
        bits = (words[:, :, None] >> torch.arange(32, dtype=torch.int32, device=scores.device)).bitwise_and_(1)
        scores.masked_fill_(bits.flatten(1)[:, : scores.shape[1]] == 0, -math.inf)


def truncate(scores: Tensor, rows: Sequence[Row]) -> None:
    """Applies min-p, top-k and top-p in this order. Tokens that tie with the last one that is kept are kept too."""
    if any(row.top_k or row.top_p < 1 or row.min_p > 0 for row in rows):
        settings = [(min(row.top_k or math.inf, scores.shape[1]), row.top_p, row.min_p) for row in rows]
        top_k, top_p, min_p = upload(settings, scores.device).split(1, dim=1)
        ranked = scores.sort(dim=1, descending=True).values
        least = torch.maximum(ranked[:, :1] + min_p.log(), ranked.gather(1, top_k.long() - 1))
        mass = (ranked - ranked[:, :1]).exp_().masked_fill_(ranked < least, 0).cumsum_(1)
        of_mass = ranked.gather(1, (mass < top_p * mass[:, -1:]).sum(1, keepdim=True))
        scores.masked_fill_(scores < torch.where(top_p < 1, of_mass, least), -math.inf)


def columns(tokens: Tensor, count: int) -> Tensor:
    """Each token's own column, and then the first others."""
    others = torch.arange(count - 1, device=tokens.device)
    return torch.cat([tokens, others + (others >= tokens)], dim=1)


def draw_unfused(logits: Tensor, scores: Tensor, masks: Tensor, rows: Sequence[Row], top_logprobs: Sequence[int] = ()) -> None:
    """The numbers are the token's three log-probabilities, and then as many pairs of id and log-probability as `top_logprobs` has."""
    device, vocab_size = logits.device, logits.shape[1]
    for chunk in chunks(len(rows), vocab_size):
        index, score_rows, _, keys, is_greedy = upload([row[:5] for row in rows[chunk]], device, torch.int64).unbind(1)
        temperatures = upload([row.temperature for row in rows[chunk]], device)[:, None]
        own = scores[score_rows].div_(temperatures).nan_to_num_(nan=0.0, posinf=1e30, neginf=-math.inf)
        mask_rows = [row.mask_row for row in rows[chunk]]
        forbid(own, masks, mask_rows)
        truncate(own, rows[chunk])
        tokens = torch.where(is_greedy != 0, own.argmax(dim=1), starling_noise.draw(own, keys))[:, None]
        del own
        raw = logits[index]
        tempered, logprobs = torch.log_softmax(raw / temperatures, dim=1).gather(1, tokens), torch.log_softmax(raw, dim=1)
        masked = tempered
        if max(mask_rows) >= 0:
            forbid(raw.div_(temperatures), masks, mask_rows)
            masked = torch.log_softmax(raw, dim=1).gather(1, tokens)
        numbers = [-logprobs.gather(1, tokens), -tempered, -masked]
        if most := max(top_logprobs[chunk], default=0):
            top = logprobs.topk(most, dim=1)
            numbers.append(torch.stack((top.indices / ID_DIVISOR, -top.values), dim=2).flatten(1))
        report = torch.cat([torch.zeros_like(tempered), -OFFSET - torch.cat(numbers, dim=1).clamp_(max=NUMBER_MAX)], dim=1)
        if most:
            widths = 4 + 2 * upload(top_logprobs[chunk], device, torch.int64)[:, None]
            report.masked_fill_(torch.arange(report.shape[1], device=device) >= widths, -math.inf)
        for_one = zip(rows[chunk], top_logprobs[chunk] or itertools.repeat(0))
        has_one = [row.temperature == 1 and row.mask_row < 0 and not top for row, top in for_one]
        if any(has_one):
            one = torch.full_like(report, -math.inf)
            one[:, :1], one[:, 1:2] = 0, -torch.log1p(OFFSET / (1 + numbers[0].clamp(max=NUMBER_MAX)))
            report = torch.where(upload(has_one, device, torch.bool)[:, None], one, report)
        logits.index_copy_(0, index, raw.fill_(-math.inf).scatter_(1, columns(tokens, report.shape[1]), report))


def draw_fused(logits: Tensor, scores: Tensor, masks: Tensor, rows: Sequence[Row]) -> None:
    # The API server imports this module too, and must not import Triton's kernels.
    import starling_kernels

    starling_kernels.draw(logits, scores, masks, upload(rows, logits.device, torch.float64), OFFSET, NUMBER_MAX)


def draws_rightly(draw: Draw, device: torch.device) -> bool:
    """For each test vector, its token just wins against token 0, just loses, and would win without a mask or a truncation."""
    vectors = starling_noise.TEST_VECTORS
    vocab_size = 1 + max(token for _, _, token, _ in vectors)
    rows: list[Row] = []
    rivals, winners = [], []
    masks = torch.full((len(vectors), -(-vocab_size // 32)), -1, dtype=torch.int32)
    for index, (seed, position, token, noise) in enumerate(vectors):
        key = starling_noise.key_of(seed, position)
        of_rival = starling_noise.with_noise(torch.zeros(1, 1), torch.tensor([key])).item()
        masks[index, token // 32] = 0
        cases: list[tuple[float, dict[str, Any], int]] = [(2e-3, {}, token), (-2e-3, {}, 0), (2e-3, {"mask_row": index}, 0)]
        if noise > of_rival + 1:
            cases += [(2e-3, {"top_k": 2}, token), (2e-3, {"top_k": 1}, 0), (2e-3, {"top_p": 0.5}, 0), (2e-3, {"min_p": 0.5}, 0)]
        for lead, settings, winner in cases:
            rows.append(Row(len(rows), len(rows), -1, key, False, 0.5)._replace(**settings))
            rivals.append((token, 0.5 * (noise - of_rival - lead)))
            winners.append(winner)
    logits = torch.arange(len(rows) * vocab_size).view(-1, vocab_size) % 7 - 24.0
    for own, (token, rival) in zip(logits, rivals):
        own[token], own[0] = 0, rival
    found, tokens = logits.to(device, copy=True), torch.tensor(winners)[:, None]
    draw(found, found, masks.to(device), rows)
    masked = logits / 0.5
    forbid(masked, masks, [row.mask_row for row in rows])
    numbers = [scaled.double().log_softmax(1).gather(1, tokens).float() - OFFSET for scaled in (logits, logits / 0.5, masked)]
    report = torch.cat([torch.zeros_like(numbers[0]), *numbers], dim=1)
    expected = torch.full_like(logits, -math.inf).scatter_(1, columns(tokens, 4), report)
    untempered, with_one = (logits / 0.5).to(device), [row._replace(temperature=1.0) for row in rows if row.mask_row < 0]
    draw(untempered, untempered, masks.to(device), with_one)
    drawn, one = [row.row for row in with_one], -torch.log1p(OFFSET / (1 - OFFSET - numbers[1]))
    of_one = torch.full_like(logits, -math.inf).scatter_(1, columns(tokens, 2), torch.cat([torch.zeros_like(one), one], dim=1))
    return torch.allclose(torch.cat([found, untempered[drawn]]).cpu(), torch.cat([expected, of_one[drawn]]), rtol=0, atol=1e-3)


def choose(device: torch.device) -> Draw:
    """A device that draws wrongly fails now, and not in a trainer's check."""
    with torch.device("cpu"):
        starling_noise.kernel_for(device)
        return draw_fused if starling_noise.works(lambda: draws_rightly(draw_fused, device), device, "draw") else draw_unfused
