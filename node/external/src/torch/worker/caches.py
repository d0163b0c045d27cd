"""Copies of the `DynamicCache` of transformers: of one sequence, and of several that decode together."""

import copy
from collections.abc import Sequence
from typing import Any

import torch
from transformers import cache_utils

# Tokens for which a stacked layer has room, so that a decode step copies none of the earlier ones.
SPARE_TOKENS = 64


class GrowingLayer(cache_utils.DynamicLayer):
    """Its keys and values are the first part of `room`."""

    room: list[torch.Tensor]
    keys: torch.Tensor
    values: torch.Tensor

    def update(self, key_states: torch.Tensor, value_states: torch.Tensor, *_: Any, **__: Any) -> tuple[torch.Tensor, torch.Tensor]:
        start = self.keys.shape[-2]
        end = start + key_states.shape[-2]
        if end > self.room[0].shape[-2]:
            self.room = [torch.nn.functional.pad(old, (0, 0, 0, end - start + SPARE_TOKENS)) for old in (self.keys, self.values)]
        self.room[0][:, :, start:end], self.room[1][:, :, start:end] = key_states, value_states
        self.keys, self.values = (room[:, :, :end] for room in self.room)
        return self.keys, self.values


# Other kinds keep state that `stacked` does not know of.
STACKABLE = {
    cache_utils.DummyLayer,
    cache_utils.DynamicLayer,
    cache_utils.DynamicSlidingWindowLayer,
    cache_utils.LinearAttentionLayer,
    cache_utils.LinearAttentionAndFullAttentionLayer,
    cache_utils.LinearAttentionAndSlidingWindowAttentionLayer,
}


def can_stack(cache: Any) -> bool:
    return all(type(layer) in STACKABLE for layer in cache.layers)


def can_go_back(cache: Any) -> bool:
    return all(type(layer) is cache_utils.DynamicLayer for layer in cache.layers)


def copied(cache: Any) -> Any:
    """It shares the keys and values, which layers replace and never overwrite."""
    shared = [getattr(layer, name, None) for layer in cache.layers for name in ("keys", "values")]
    return copy.deepcopy(cache, {id(tensor): tensor for tensor in shared if tensor is not None})


def stacked(parts: Sequence[tuple[Any, list[int]]], length: int, grows: bool) -> Any:
    """A new cache of these rows of caches. The longest has `length` tokens, and the others are padded on the left."""
    cache = copy.copy(parts[0][0])
    cache.layers = [_stacked_layer([(own.layers[i], rows) for own, rows in parts], length, grows) for i in range(len(cache.layers))]
    return cache


def _stacked_layer(parts: Sequence[tuple[Any, list[int]]], length: int, grows: bool) -> Any:
    layer = copy.copy(parts[0][0])
    vars(layer).update({name: dict(value) for name, value in vars(layer).items() if isinstance(value, dict)})
    for name in ("conv_states", "recurrent_states"):
        for index, state in getattr(layer, name, {}).items():
            if state is not None:
                getattr(layer, name)[index] = torch.cat([getattr(own, name)[index][rows] for own, rows in parts])
    if hasattr(layer, "cumulative_length"):
        layer.cumulative_length = length
    if hasattr(layer, "cumulative_length_linear"):
        layer.cumulative_length_linear = torch.full_like(layer.cumulative_length_linear, length)
    if getattr(layer, "keys", None) is None:
        return layer
    width, is_plain = min(length, getattr(layer, "sliding_window", length + 1) - 1), type(layer) in (cache_utils.DynamicLayer, GrowingLayer)
    spare = SPARE_TOKENS if grows and is_plain else 0
    room = [_padded([(getattr(own, name), rows) for own, rows in parts], width, spare) for name in ("keys", "values")]
    layer.keys, layer.values = (tensor[:, :, :width] for tensor in room)
    if is_plain:
        layer.__class__, layer.room = (GrowingLayer, room) if grows else (cache_utils.DynamicLayer, [])
    return layer


def _padded(parts: Sequence[tuple[torch.Tensor, list[int]]], width: int, spare: int) -> torch.Tensor:
    first = parts[0][0]
    room, start = first.new_zeros(sum(len(rows) for _, rows in parts), first.shape[1], width + spare, first.shape[3]), 0
    for tensor, rows in parts:
        kept = min(width, tensor.shape[2])
        own = tensor[:, :, tensor.shape[2] - kept :]
        room[start : start + len(rows), :, width - kept : width] = own if len(rows) == len(own) else own[rows]
        start += len(rows)
    return room
