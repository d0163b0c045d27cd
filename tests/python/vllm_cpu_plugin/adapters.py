"""LoRA as one product for each adapter, as on a GPU. vLLM's own fallback copies both factors for every token."""

import torch
from torch import Tensor


def product(inputs: Tensor, factors: Tensor, slots: Tensor, dtype: torch.dtype) -> Tensor:
    """Each token times the factor in its slot; zeros for slot -1, which has no adapter."""
    factors, result = factors.flatten(1, -2), torch.zeros(len(inputs), factors.shape[-2], dtype=dtype)
    for slot in set(slots.tolist()) - {-1}:
        result.addcmul_(inputs.to(dtype) @ factors[slot].to(dtype).T, (slots == slot)[:, None])
    return result


def shrink(inputs: Tensor, factors: Tensor, output: Tensor, slots: Tensor, scaling: float = 1.0) -> None:
    output[:, : factors.shape[-2]] = scaling * product(inputs, factors, slots, output.dtype)


def expand_slice(inputs: Tensor, factors: Tensor, output: Tensor, slots: Tensor, offset: int, size: int, adds: bool = True) -> None:
    assert adds
    output[:, offset : offset + size] += product(inputs, factors, slots, output.dtype)


def install() -> None:
    from vllm.lora.ops.torch_ops import lora_ops
    from vllm.lora.punica_wrapper import punica_cpu

    for module in (lora_ops, punica_cpu):
        vars(module).update(bgmv_shrink=shrink, bgmv_expand_slice=expand_slice)
