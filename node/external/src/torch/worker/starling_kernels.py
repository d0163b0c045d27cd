"""Triton kernels for the draw and for 4-bit weights. Each is compiled once, so what a start has checked is what runs."""

import torch
import triton
import triton.language as tl
from torch import Tensor

BLOCK = 2048
WARPS = 16


@triton.jit
def _gumbel(tokens: tl.tensor, key: tl.tensor) -> tl.tensor:
    x = (tokens.to(tl.uint32) * 0x9E3779B1) ^ key.to(tl.uint32)
    x = (x ^ (x >> 16)) * 0x85EBCA6B
    x = (x ^ (x >> 13)) * 0xC2B2AE35
    u = tl.minimum(((x ^ (x >> 16)).to(tl.float32) + 0.5) * 2.0**-32, 1 - 2.0**-24)
    # Small values win the draw, and 1 - u would lose their digits.
    series = u * (1 + u * (1 / 2 + u * (1 / 3 + u * (1 / 4 + u / 5))))
    return -tl.log(tl.where(u < 1 / 32, series, -tl.log(1 - u)))


@triton.jit(do_not_specialize=["vocab_size"], do_not_specialize_on_alignment=["logits", "keys", "output"])
def _add_noise(logits: tl.tensor, keys: tl.tensor, output: tl.tensor, vocab_size: tl.int32, BLOCK: tl.constexpr) -> None:
    row, tokens = tl.program_id(0).to(tl.int64), tl.program_id(1) * BLOCK + tl.arange(0, BLOCK)
    values = tl.load(logits + row * vocab_size + tokens, tokens < vocab_size)
    tl.store(output + row * vocab_size + tokens, values + _gumbel(tokens, tl.load(keys + row)), tokens < vocab_size)


def with_noise(logits: Tensor, keys: Tensor) -> Tensor:
    output = torch.empty(logits.shape, device=logits.device)
    grid = len(logits), triton.cdiv(logits.shape[1], BLOCK)
    _add_noise[grid](logits.contiguous(), keys.contiguous(), output, logits.shape[1], BLOCK=BLOCK)
    return output


@triton.jit
def _is_allowed(row: tl.tuple, tokens: tl.tensor) -> tl.tensor:
    _, masks, has_mask, _, vocab_size = row
    return (tl.load(masks + tokens // 32, (tokens < vocab_size) & has_mask, -1) >> (tokens % 32)) & 1 != 0


@triton.jit
def _allowed(row: tl.tuple, tokens: tl.tensor) -> tl.tensor:
    """The tempered scores of `tokens`, and -inf where they are masked or NaN."""
    scores, _, _, temperature, vocab_size = row
    values = tl.load(scores + tokens, tokens < vocab_size, float("-inf")) / temperature
    return tl.where(_is_allowed(row, tokens) & (values > float("-inf")), tl.minimum(values, 1e30), float("-inf"))


@triton.jit
def _split(row: tl.tuple, pivot: tl.tensor, top: tl.tensor, BY_MASS: tl.constexpr, BLOCK: tl.constexpr) -> tl.tuple:
    """The number or the mass of the scores from `pivot` up, the least of them, and the largest of the others."""
    sums = tl.zeros([BLOCK], tl.float32)
    above, below = sums + float("inf"), sums - float("inf")
    for start in range(0, row[4], BLOCK):
        values = _allowed(row, start + tl.arange(0, BLOCK))
        counts = values >= pivot
        sums += tl.where(counts, tl.exp(values - top) if BY_MASS else 1.0, 0.0)
        above, below = tl.where(counts, tl.minimum(above, values), above), tl.where(counts, below, tl.maximum(below, values))
    return tl.sum(sums), tl.min(above), tl.max(below)


@triton.jit
def _threshold(row: tl.tuple, low: tl.tensor, top: tl.tensor, wanted: tl.tensor, BY_MASS: tl.constexpr, BLOCK: tl.constexpr) -> tl.tensor:
    """The least score that is kept. A bisection needs no copy of the row, unlike a sort."""
    high = top
    while low < high:
        middle = (low + high) / 2
        found, above, below = _split(row, tl.where(middle > low, middle, high), top, BY_MASS, BLOCK)
        low, high = tl.where(found >= wanted, above, low), tl.where(found >= wanted, high, below)
    return low


@triton.jit(do_not_specialize=["vocab_size"], do_not_specialize_on_alignment=["logits", "scores", "masks", "table"])
def _draw(
    logits: tl.tensor,
    scores: tl.tensor,
    masks: tl.tensor,
    table: tl.tensor,
    vocab_size: tl.int32,
    OFFSET: tl.constexpr,
    NUMBER_MAX: tl.constexpr,
    BLOCK: tl.constexpr,
) -> None:
    table += tl.program_id(0) * 9
    logits += tl.load(table).to(tl.int64) * vocab_size
    scores += tl.load(table + 1).to(tl.int64) * vocab_size
    mask_row, key, is_greedy = tl.load(table + 2).to(tl.int64), tl.load(table + 3).to(tl.int64), tl.load(table + 4) != 0
    temperature = tl.load(table + 5).to(tl.float32)
    masks += mask_row * tl.cdiv(vocab_size, 32)
    top_k, top_p, min_p = tl.load(table + 6).to(tl.float32), tl.load(table + 7).to(tl.float32), tl.load(table + 8).to(tl.float32)
    row, least = (scores, masks, mask_row >= 0, temperature, vocab_size), tl.full([], float("-inf"), tl.float32)
    if (top_k > 0) | (top_p < 1) | (min_p > 0):
        _, _, top = _split(row, -least, least, False, BLOCK)
        # No noise makes up for 46 nats, and the bisection needs a finite start.
        least = top + tl.minimum(tl.log(tl.maximum(min_p, 1e-20)), 0.0)
        if top_k > 0:
            least = _threshold(row, least, top, top_k, False, BLOCK)
        if top_p < 1:
            mass, _, _ = _split(row, least, top, True, BLOCK)
            least = _threshold(row, least, top, top_p * mass, True, BLOCK)

    # Each lane keeps its own results, so that the loops have no reductions.
    lanes = tl.arange(0, BLOCK)
    largest = tl.full([BLOCK], float("-inf"), tl.float32)
    largest_allowed = largest
    best_scores, best_logits, best_tokens = largest, largest, tl.zeros([BLOCK], tl.int32)
    for start in range(0, vocab_size, BLOCK):
        tokens = start + lanes
        exists = tokens < vocab_size
        values = tl.load(logits + tokens, exists, float("-inf"))
        allowed = _allowed(row, tokens)
        own = allowed + tl.where(is_greedy, 0.0, _gumbel(tokens, key))
        wins = (allowed >= least) & (own > best_scores)
        best_scores = tl.where(wins, own, best_scores)
        best_logits = tl.where(wins, values, best_logits)
        best_tokens = tl.where(wins, tokens, best_tokens)
        largest = tl.maximum(largest, values)
        largest_allowed = tl.maximum(largest_allowed, tl.where(_is_allowed(row, tokens), values, float("-inf")))
    token = tl.min(tl.where(best_scores == tl.max(best_scores), best_tokens, vocab_size))
    peak = tl.max(largest)
    allowed_peak = tl.max(largest_allowed)
    logit = tl.max(tl.where(best_tokens == token, best_logits, float("-inf")))
    below_peak = peak - logit

    masked_sums = tl.zeros([BLOCK], tl.float32)
    sums, tempered_sums = tl.zeros([BLOCK], tl.float32), tl.zeros([BLOCK], tl.float32)
    for start in range(0, vocab_size, BLOCK):
        tokens = start + lanes
        exists = tokens < vocab_size
        values = tl.load(logits + tokens, exists, float("-inf"))
        sums += tl.exp(values - peak)
        tempered_sums += tl.exp((values - peak) / temperature)
        masked_sums += tl.exp((tl.where(_is_allowed(row, tokens), values, float("-inf")) - allowed_peak) / temperature)
        tl.store(logits + tokens, float("-inf"), exists)
    plain, tempered = below_peak + tl.log(tl.sum(sums)), below_peak / temperature + tl.log(tl.sum(tempered_sums))
    masked = (allowed_peak - logit) / temperature + tl.log(tl.sum(masked_sums))
    tl.debug_barrier()
    # Unlike `minimum`, the comparisons keep a NaN, of which the node must hear.
    tl.store(logits + token, 0.0)
    plain = tl.where(plain > NUMBER_MAX, NUMBER_MAX, plain)
    if (temperature == 1) & (mask_row < 0):
        tl.store(logits + tl.where(token > 0, 0, 1), -tl.log(1 + OFFSET / (1 + plain)))
    else:
        tl.store(logits + tl.where(token > 0, 0, 1), -OFFSET - plain)
        tl.store(logits + tl.where(token > 1, 1, 2), -OFFSET - tl.where(tempered > NUMBER_MAX, NUMBER_MAX, tempered))
        tl.store(logits + tl.where(token > 2, 2, 3), -OFFSET - tl.where(masked > NUMBER_MAX, NUMBER_MAX, masked))


def draw(logits: Tensor, scores: Tensor, masks: Tensor, table: Tensor, offset: float, number_max: float) -> None:
    """`table` has the fields of `starling_draw.Row` in f64, which holds a key exactly."""
    _draw[(len(table),)](logits, scores, masks, table, logits.shape[1], OFFSET=offset, NUMBER_MAX=number_max, BLOCK=BLOCK, num_warps=WARPS)


@triton.jit(do_not_specialize=["count"])
def _expand_int4(codes: tl.tensor, scales: tl.tensor, output: tl.tensor, count: tl.int64, BLOCK: tl.constexpr) -> None:
    places = tl.program_id(0).to(tl.int64) * BLOCK + tl.arange(0, BLOCK)
    integers = (tl.load(codes + places // 2, places < count).to(tl.int32) >> (places % 2 * 4).to(tl.int32) & 15) - 8
    tl.store(output + places, integers.to(tl.float32) * tl.load(scales + places // 32, places < count).to(tl.float32), places < count)


def expand_int4(codes: Tensor, scales: Tensor) -> Tensor:
    output = scales.new_empty(len(codes), 2 * codes.shape[1])
    _expand_int4[(triton.cdiv(output.numel(), BLOCK),)](codes, scales, output, output.numel(), BLOCK=BLOCK)
    return output
