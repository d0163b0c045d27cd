"""Fused kernels for the trainer on a GPU: those of `torch.compile`, and those of packages such as flash-linear-attention.

They are on or off for the whole process. After one has failed, plain PyTorch computes.
"""

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

import torch
import torch.utils.checkpoint

from calls import is_out_of_memory
from starling_noise import has_triton

# Each kind of layer and of pass needs a graph of its own.
RECOMPILE_LIMIT = 64
Function = Callable[..., Any]
_is_on = False


def obstacle(device: torch.device, dtype: torch.dtype) -> str | None:
    """Why nothing can be compiled. PyTorch would find that out only after minutes."""
    if not has_triton(device):
        return "they are only used with NVIDIA's GPUs on Linux"
    if dtype == torch.bfloat16 and torch.cuda.get_device_capability(device) < (8, 0):
        return "PyTorch compiles no bf16 kernels for a GPU below compute capability 8.0"
    return None


def is_on() -> bool:
    return _is_on


def turn_on() -> None:
    global _is_on
    _is_on = True


def turn_off(why: str) -> None:
    global _is_on
    if _is_on:
        print(f"starling warns: the trainer's layers do without fused kernels, which is slower: {why}")
    _is_on = False


@contextlib.contextmanager
def paused() -> Iterator[None]:
    global _is_on
    was_on, _is_on = _is_on, False
    try:
        yield
    finally:
        _is_on = was_on


def _attempt(fused: Function, plain: Function, /, *args: Any, **kwargs: Any) -> Any:
    try:
        return fused(*args, **kwargs)
    except Exception as error:
        # A checkpointed layer's second run ends with an exception once it has all that its backward pass needs.
        if is_out_of_memory(error) or type(error).__module__ == torch.utils.checkpoint.__name__:
            raise
        turn_off(f"{error!r:.300}")
    return plain(*args, **kwargs)


@functools.cache
def adopt(family: ModuleType) -> None:
    """transformers wraps some of a family's functions so that they call a package's kernel, whether or not that works."""

    def guarded(fused: Function) -> Function:
        plain = inspect.unwrap(fused)
        return lambda *args, **kwargs: _attempt(fused, plain, *args, **kwargs) if _is_on else plain(*args, **kwargs)

    for name, function in list(vars(family).items()):
        if name.startswith("torch_") and inspect.isfunction(function) and hasattr(function, "__wrapped__"):
            setattr(family, name, torch.compiler.disable(guarded(function)))


@functools.cache
def _compiled(layer: Function) -> Function:
    torch._dynamo.config.recompile_limit = RECOMPILE_LIMIT
    # A backward pass that does not compile then fails in its forward pass, where the plain layer can take over.
    torch._functorch.config.force_non_lazy_backward_lowering = True
    # The compiled layers round where the plain ones do, so that both give the same log-probabilities.
    return functools.partial(_attempt, torch.compile(layer, dynamic=True, options={"emulate_precision_casts": True}), layer)


def of_function(function: Function) -> Function:
    return _compiled(function) if _is_on else function


def of_layer(forward: Function) -> Function:
    """Passes without a gradient are not compiled, as each further kind costs a minute at its first use."""
    return of_function(forward) if torch.is_grad_enabled() else forward
