"""Attention within a row that holds a prefix tree of samples in depth-first order, so that each prefix is computed once."""

import functools
import types
from collections.abc import Callable
from typing import Any

import torch
import transformers
from torch.nn.attention.flex_attention import create_block_mask, flex_attention
from transformers.integrations.sdpa_attention import repeat_kv, sdpa_attention_forward

from calls import is_out_of_memory
from fusion import RECOMPILE_LIMIT

# SDPA's masks of two kinds of layers in f32, and the comparisons that they are made of.
DENSE_PAIR_BYTES = 11
LAYER_TYPES = {"full_attention", "sliding_attention"}


class PrefixTree:
    """`positions` are those of the tokens in their samples. The tokens that continue token `i` lie before `ends[i]`."""

    # Set for the whole process, once FlexAttention has passed the check at the start.
    uses_flex = False
    flex_failure: str | None = None

    def __init__(self, device: torch.device, positions: list[int], ends: list[int]) -> None:
        self.positions, self.ends = (torch.tensor(values, dtype=torch.int32, device=device) for values in (positions, ends))
        # By sliding window and kind. All layers share them.
        self.masks: dict[tuple[int | None, bool], Any] = {}

    def arguments(self) -> dict[str, Any]:
        """Those of a model's forward pass. With any mask of four dimensions, transformers makes none of its own."""
        unused = torch.ones(1, 1, 1, 1, dtype=torch.bool, device=self.ends.device)
        return {"position_ids": self.positions[None].long(), "attention_mask": unused, "prefix_tree": self}

    def _visibility(self, window: int | None) -> Callable[..., torch.Tensor]:
        """The definition of both masks. The window is in a tensor, so that one kernel serves all layers."""
        positions, ends = self.positions, self.ends
        first_seen = positions - (window or len(positions)) + 1

        def sees(_row: Any, _head: Any, query: torch.Tensor, key: torch.Tensor) -> torch.Tensor:
            return (key <= query) & (query < ends[key]) & (positions[key] >= first_seen[query])

        return sees

    def dense_mask(self, window: int | None, dtype: torch.dtype) -> torch.Tensor:
        """An additive mask, since SDPA would convert a boolean one in each layer and keep all the copies."""
        if (window, False) not in self.masks:
            places = torch.arange(len(self.ends), device=self.ends.device)
            seen = self._visibility(window)(0, 0, places[:, None], places[None])
            self.masks[window, False] = torch.full_like(seen, -torch.inf, dtype=dtype).masked_fill_(seen, 0)[None, None]
        return self.masks[window, False]

    def block_mask(self, window: int | None) -> Any:
        if (window, True) not in self.masks:
            length = len(self.ends)
            self.masks[window, True] = _compiled(create_block_mask)(self._visibility(window), None, None, length, length, self.ends.device)
        return self.masks[window, True]


@functools.cache
def _compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    torch._dynamo.config.recompile_limit = RECOMPILE_LIMIT
    # Uncompiled, FlexAttention would hold all scores, so any failure has to raise.
    return torch.compile(function, dynamic=True, fullgraph=True)


# It keeps masks and catches failures, which a compiled layer cannot.
@torch.compiler.disable
def attend(
    module: torch.nn.Module,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attention_mask: torch.Tensor | None,
    prefix_tree: PrefixTree | None = None,
    **options: Any,
) -> tuple[torch.Tensor, None]:
    """Takes the place of the `sdpa` attention of transformers."""
    if prefix_tree is not None:
        window = options.get("sliding_window")
        if PrefixTree.uses_flex:
            try:
                mask = prefix_tree.block_mask(window)
                output = _compiled(flex_attention)(query, key, value, block_mask=mask, scale=options.get("scaling"), enable_gqa=True)
                return output.transpose(1, 2).contiguous(), None
            except Exception as error:
                if is_out_of_memory(error):
                    raise
                PrefixTree.uses_flex, PrefixTree.flex_failure = False, f"{error!r:.300}"
                print(f"starling warns: FlexAttention has failed, so packed samples use the slower SDPA: {PrefixTree.flex_failure}")
        attention_mask = prefix_tree.dense_mask(window, attention_dtype(query.device, query.dtype))
    if query.is_cuda and attention_dtype(query.device, query.dtype) == torch.float32:
        return attend_in_f32(module, query, key, value, attention_mask, **options)
    return sdpa_attention_forward(module, query, key, value, attention_mask, **options)


def attention_dtype(device: torch.device, dtype: torch.dtype) -> torch.dtype:
    """Below compute capability 8.0 no fused kernel takes bf16, and PyTorch's fallback keeps the scores of all pairs of tokens."""
    return torch.float32 if device.type == "cuda" and torch.cuda.get_device_capability(device) < (8, 0) else dtype


def attend_in_f32(
    module: torch.nn.Module, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, mask: torch.Tensor | None, **options: Any
) -> tuple[torch.Tensor, None]:
    """The only fused kernel for f32 is the memory-efficient one, which needs a key and a value for each head of the queries."""
    key, value = (repeat_kv(states, query.shape[1] // states.shape[1]).float() for states in (key, value))
    if mask is not None and mask.is_floating_point():
        mask = mask.float()
    ungrouped: Any = types.SimpleNamespace(is_causal=getattr(module, "is_causal", True))
    output, _ = sdpa_attention_forward(ungrouped, query.float(), key, value, mask, **options)
    return output.to(query.dtype), None


transformers.AttentionInterface.register("sdpa", attend)


def obstacle(module: Any) -> str | None:
    """Why samples of this model cannot share a row, as far as its configuration tells."""
    config = module.config.get_text_config()
    if others := set(getattr(config, "layer_types", None) or ()) - LAYER_TYPES:
        return f"the model has layers of the type `{min(others)}`"
    # Only such models tell their attention function all that it must know, such as a layer's window.
    if config._attn_implementation != "sdpa" or not module.is_backend_compatible():
        return "the model computes its attention in a way of its own"
    return None
