"""Linear layers whose 4-bit weights stay packed. A matrix is expanded for one product at a time, also in the backward pass."""

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

import starling_noise
from checkpoint_names import CheckpointNames
from language_model import LanguageModel, empty

GROUP = 32


def expand(codes: Tensor, scales: Tensor) -> Tensor:
    """The weights in the type of the scales. The first of two codes is the low half of their byte."""
    integers = torch.stack((codes & 15, codes >> 4), dim=-1).view(torch.int8).sub_(8)
    return (integers.view(*scales.shape, GROUP) * scales[..., None]).flatten(1)


def expand_fused(codes: Tensor, scales: Tensor) -> Tensor:
    # PyTorch for the CPU comes without Triton.
    import starling_kernels

    return starling_kernels.expand_int4(codes, scales)


def fused_is_right(device: torch.device, dtype: torch.dtype) -> bool:
    codes, scales = torch.arange(17 * 256, device=device).byte().view(17, -1), torch.linspace(-1, 2, 17 * 16, device=device).view(17, -1)
    return torch.equal(expand_fused(codes, scales.to(dtype)), expand(codes, scales.to(dtype)))


@functools.cache
def _kernel(device: torch.device, dtype: torch.dtype) -> Callable[[Tensor, Tensor], Tensor]:
    return expand_fused if starling_noise.works(lambda: fused_is_right(device, dtype), device, "4-bit weights") else expand


# An operator of its own is opaque to `torch.compile`, which would keep the expanded matrix for the backward pass.
@torch.library.custom_op("starling::int4_product", mutates_args=())
def product(values: Tensor, codes: Tensor, scales: Tensor, is_backward: bool) -> Tensor:
    weights = _kernel(scales.device, scales.dtype)(codes, scales)
    return (values @ (weights if is_backward else weights.T)).contiguous()


@product.register_fake
def _shape(values: Tensor, codes: Tensor, scales: Tensor, is_backward: bool) -> Tensor:
    return values.new_empty(*values.shape[:-1], 2 * codes.shape[1] if is_backward else codes.shape[0])


def _save(ctx: Any, inputs: tuple[Any, ...], output: Tensor) -> None:
    ctx.save_for_backward(*inputs[1:3])


def _backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
    return product(gradient, *ctx.saved_tensors, True), None, None, None


product.register_autograd(_backward, setup_context=_save)


class Int4Linear(torch.nn.Linear):
    """PEFT adapts it like any linear layer. `weight` has the codes."""

    def forward(self, values: Tensor) -> Tensor:
        output = product(values, self.weight, self.scales, False)
        return output if self.bias is None else output + self.bias


def load(config: dict[str, Any], names: CheckpointNames, device: torch.device, dtype: torch.dtype, takes_images: bool = False) -> Any:
    """Gives an empty model its weights, one tensor at a time. transformers would expand them all in its first pass."""
    model = LanguageModel(empty(config, dtype, takes_images), device, dtype)
    model.drop_towers()
    module, parameters, buffers = model.module, [*model.language_parameters().values()], model.stored_buffers()

    def frozen(values: Tensor) -> torch.nn.Parameter:
        return torch.nn.Parameter(values.to(device, copy=True), requires_grad=False)

    for aliases in parameters:
        blank, packed = module.get_parameter(aliases[0]), names.packed(aliases[0])
        if packed:
            layer, (codes, scales) = module.get_submodule(aliases[0].removesuffix(".weight")), packed
            layer.__class__ = Int4Linear
            layer.weight, layer.scales = (frozen(part.view(len(blank), -1)) for part in (codes.view(torch.uint8), scales.to(blank.dtype)))
            continue
        parameter = frozen(names.read(aliases, blank.dtype).view(blank.shape))
        for path, _, own in (alias.rpartition(".") for alias in aliases):
            setattr(module.get_submodule(path), own, parameter)
    for name in filter(names.whole, buffers):
        module.get_buffer(name).view(-1).copy_(names.read([name], torch.float32))
    module.to(device)
    return model
