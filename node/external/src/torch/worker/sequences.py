"""The sequences of a sampler, each in a slot with its cache, and the forward passes that continue them."""

import inspect
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
import transformers

import caches
import prefix_tree
from image_inputs import placeholders_only_at
from language_model import LanguageModel


@dataclass
class Chunk:
    """The next tokens of a slot, and the number of its last tokens whose logits are wanted."""

    slot: int
    tokens: list[int]
    outputs: int


def attend(module: Any, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, attention_mask: Any, **options: Any) -> Any:
    """In a decode step, the heads that share their keys become the queries of one head. transformers would copy the keys for each."""
    (rows, heads, length, size), mask = query.shape, attention_mask
    if length > 1 or heads == key.shape[1] or (mask is not None and mask.shape[1] > 1) or options.get("position_bias") is not None:
        return prefix_tree.attend(module, query, key, value, mask, **options)
    grouped = query.reshape(rows, key.shape[1], -1, size)
    output = torch.nn.functional.scaled_dot_product_attention(grouped, key, value, mask, scale=options.get("scaling"))
    return output.reshape(rows, 1, heads, -1), None


class Sequences:
    """Slots that decode have a row in one stacked cache. The caches of the others never change, so slots may share one."""

    def __init__(self, model: LanguageModel, stacks: bool) -> None:
        self.model, self.stacks = model, stacks
        self.lengths: dict[int, int] = {}
        self.caches: dict[int, Any] = {}
        self.stack: Any = None
        # The row of each slot in `stack`, which has `height` rows with those that slots have left.
        self.rows: dict[int, int] = {}
        self.height = 0
        self.keeps_logits = "logits_to_keep" in inspect.signature(model.module.forward).parameters

    def empty_cache(self) -> Any:
        return transformers.DynamicCache(config=self.model.module.config)

    def truncate(self, slot: int, length: int) -> None:
        self.share(slot, slot, length)

    def share(self, source: int, slot: int, length: int) -> None:
        """Gives `slot` the first tokens of `source`."""
        cache = self._cache(source) if length else None
        if cache is not None and length < self.lengths[source]:
            cache = caches.copied(cache)
            cache.crop(length - self.lengths[source])
        self._keep(slot, cache, length)

    def compute(self, chunks: Sequence[Chunk]) -> list[torch.Tensor]:
        """The wanted logits of each chunk."""
        together = [chunk for chunk in chunks if self.stacks and len(chunk.tokens) == 1 and self.lengths.get(chunk.slot)]
        found = self._decode(together) if together else {}
        logits = [found[chunk.slot] if chunk.slot in found else self._alone(chunk) for chunk in chunks]
        return [own[len(own) - chunk.outputs :] for chunk, own in zip(chunks, logits)]

    def logits(self, tokens: list[list[int]], wanted: int, **arguments: Any) -> torch.Tensor:
        """Those of at least the `wanted` last tokens of each row."""
        module, ids = self.model.module, torch.tensor(tokens, device=self.model.device)
        if self.keeps_logits:
            arguments["logits_to_keep"] = max(1, wanted)
        with placeholders_only_at([], module, ids):
            return module(input_ids=ids, use_cache="cache" in arguments, **arguments).logits

    def _cache(self, slot: int) -> Any:
        if slot in self.rows:
            return caches.stacked([(self.stack, [self.rows[slot]])], self.lengths[slot], grows=False)
        return self.caches[slot]

    def _keep(self, slot: int, cache: Any, length: int) -> None:
        self.caches[slot], self.lengths[slot] = cache, length
        self.rows.pop(slot, None)
        if not self.rows:
            self.stack = None

    def _alone(self, chunk: Chunk) -> torch.Tensor:
        length = self.lengths.get(chunk.slot, 0)
        cache = caches.copied(self._cache(chunk.slot)) if length else self.empty_cache()
        logits = self.logits([chunk.tokens], chunk.outputs, cache=cache)
        self._keep(chunk.slot, cache, length + len(chunk.tokens))
        return logits[0]

    def _restack(self, slots: list[int]) -> None:
        for slot in self.rows.keys() - slots:
            self._keep(slot, self._cache(slot), self.lengths[slot])
        staying, joining = sorted(self.rows, key=self.rows.__getitem__), [slot for slot in slots if slot not in self.rows]
        parts = [(self.stack, [self.rows[slot] for slot in staying])] if staying else []
        parts += [(self.caches.pop(slot), [0]) for slot in joining]
        self.stack = caches.stacked(parts, max(self.lengths[slot] for slot in slots), grows=True)
        self.rows, self.height = {slot: row for row, slot in enumerate(staying + joining)}, len(slots)

    def _decode(self, chunks: Sequence[Chunk]) -> dict[int, torch.Tensor]:
        tokens = {chunk.slot: chunk.tokens for chunk in chunks}
        if tokens.keys() != self.rows.keys() or len(tokens) != self.height:
            self._restack(list(tokens))
        lengths = [self.lengths[slot] for slot in self.rows]
        positions = torch.tensor(lengths, device=self.model.device)[:, None]
        mask = torch.arange(max(lengths), -1, -1, device=self.model.device) <= positions
        arguments = {"attention_mask": mask.long()} if min(lengths) < max(lengths) else {}
        logits = self.logits([tokens[slot] for slot in self.rows], 1, cache=self.stack, position_ids=positions, **arguments)
        self.lengths.update({slot: self.lengths[slot] + 1 for slot in self.rows})
        return dict(zip(self.rows, logits))
