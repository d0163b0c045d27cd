"""The check at a model's first load that passes with a cache give the logits of passes without one. Some families' do not."""

import contextlib
from collections.abc import Callable
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map

import caches
from calls import Unsupported, is_out_of_memory
from language_model import LanguageModel
from sequences import Chunk, Sequences

# Of the mean difference of log-probabilities in f32, in nats.
TOLERANCE = 1e-3
# These read only a part of a matrix, or none of it.
SELECTING = {"embedding", "__getitem__", "__get__"}


def _widened(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return value.float() if value.dtype == torch.bfloat16 else value
    return torch.float32 if value is torch.bfloat16 else value


class InF32(TorchFunctionMode):
    """A model in bf16 computes in f32, with one matrix widened at a time. The rounding of bf16 would hide a lost recurrent state."""

    def __torch_function__(self, function: Callable[..., Any], _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(function, "__name__", None) in SELECTING:
            return _widened(function(*args, **kwargs or {}))
        return function(*tree_map(_widened, args), **tree_map(_widened, kwargs or {}))


def abilities(model: LanguageModel, probe: list[int], vocab_size: int) -> tuple[bool, bool]:
    """Whether sequences can decode together, and whether a slot can go back."""
    alone = Sequences(model, stacks=False)
    if (got := alone.logits([probe[:2]], 1).shape[-1]) != vocab_size:
        raise Unsupported(f"expected {vocab_size} logits a token, as `vocab_size` says, got {got}")
    cache = alone.empty_cache()
    goes_back = caches.can_go_back(cache)
    why = difference(Sequences(model, stacks=True), probe, goes_back) if caches.can_stack(cache) else "its cache is of an unknown kind"
    if not why:
        return True, goes_back
    if cause := difference(alone, probe, goes_back=False):
        raise Unsupported(f"its results with and without transformers' cache must agree, but {cause}; use another model, or vLLM")
    print(f"starling warns: sequences of this model are decoded one at a time, which is slow, and not in batches: {why}")
    return False, False


def difference(slots: Sequences, probe: list[int], goes_back: bool) -> str | None:
    """Forks, continues and decodes sequences of unequal lengths as the scheduler does, and compares with passes without a cache."""
    texts: list[list[int]] = [[], [], [], []]
    found: list[tuple[int, int, torch.Tensor]] = []

    def compute(counts: dict[int, int]) -> None:
        chunks = []
        for slot, count in counts.items():
            chunks.append(Chunk(slot, [probe[(len(texts[slot]) + i + 5 * slot) % len(probe)] for i in range(count)], 1))
            texts[slot] += chunks[-1].tokens
        found.extend((chunk.slot, len(texts[chunk.slot]) - 1, logits[0]) for chunk, logits in zip(chunks, slots.compute(chunks)))

    def fork(source: int, slot: int, length: int) -> None:
        slots.share(source, slot, length)
        texts[slot] = texts[source][:length]

    try:
        with InF32() if slots.model.dtype == torch.bfloat16 else contextlib.nullcontext():
            compute({0: 17, 1: 2})
            fork(0, 2, 11 if goes_back else 17)
            compute({0: 1, 1: 1, 2: 1})
            compute({0: 1, 1: 1, 2: 1})
            fork(1, 3, 4)
            compute({0: 5, 1: 1, 2: 1, 3: 1})
            compute({0: 1, 3: 1})
            compute({1: 3, 3: 1})
            expected = [slots.logits([text], len(text))[0] for text in texts]
            errors = [(own.log_softmax(0) - expected[slot][at].log_softmax(0)).abs().mean() for slot, at, own in found]
    except Exception as error:
        if is_out_of_memory(error):
            raise
        return f"they fail with {error!r:.200}"
    # Each of the later ones may be the only one that shows a fault.
    nats = torch.stack(errors).topk(4).values.mean().item()
    return None if nats <= TOLERANCE else f"they differ by {nats:.2g} nats a token"
