"""FSDP2: each rank has some rows of every parameter, and a layer is gathered only while it computes."""

import torch

from calls import Unsupported
from language_model import LanguageModel


def local(tensor: torch.Tensor) -> torch.Tensor:
    """This rank's values, without a copy."""
    return tensor.detach().to_local() if hasattr(tensor, "to_local") else tensor.detach()


def span(shape: torch.Size, rank: int, ranks: int) -> range:
    """The places in the flattened tensor that a rank has. FSDP cuts the first dimension as `torch.chunk` does."""
    if ranks == 1:
        return range(shape.numel())
    rows, row = -(-shape[0] // ranks), shape[1:].numel()
    return range(min(rank * rows, shape[0]) * row, min((rank + 1) * rows, shape[0]) * row)


def shard(model: LanguageModel, device: torch.device) -> None:
    """Gives a model whose parameters are on the meta device this rank's share of them, as zeros."""
    # Some builds for Windows lack these.
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    if not model.layers:
        raise Unsupported("expected a model with decoder layers that transformers marks as such, got none; train it on one GPU")
    mesh = init_device_mesh(device.type, (torch.distributed.get_world_size(),))
    # The parameters of a vision tower are empty here.
    ignored = set(model.module.parameters()) - model.language_parameters().keys()
    # Inner modules come first. The root keeps the embeddings and the output layer, which may be tied.
    for module in [*reversed(model.layers), model.root]:
        for parameter in module.parameters():
            if parameter.is_meta and parameter not in ignored:
                torch.utils.swap_tensors(parameter, torch.nn.Parameter(torch.zeros_like(parameter, device=device), False))
        unit = fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(reduce_dtype=torch.float32), ignored_params=ignored)
        # The derivatives have the whole batch's denominators, so gradients are summed and not averaged.
        unit.set_gradient_divide_factor(1.0)
        unit.set_force_sum_reduction_for_comms(True)
        # A rank whose tokens reach no expert of a layer must still take part in summing its gradient.
        unit.set_reduce_scatter_unused_params(True, recurse=False)
    model.reshard = unit.reshard
