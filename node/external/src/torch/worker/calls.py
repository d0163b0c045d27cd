"""A call is a message that names a method. Its other fields are the arguments, and its payload is a tensor of bytes."""

from collections.abc import Callable
from typing import Any

import torch

import wire
from wire import Message

Reply = tuple[Any, torch.Tensor | None]
DONE: Reply = (None, None)


class Unsupported(Exception):
    """The model cannot be trained or sampled in this way, however often it is tried."""


def as_bytes(tensor: torch.Tensor | None) -> memoryview:
    if tensor is None or tensor.numel() == 0:
        return memoryview(b"")
    return memoryview(tensor.detach().cpu().reshape(-1).view(torch.uint8).numpy())


def as_tensor(payload: bytearray) -> torch.Tensor | None:
    return torch.frombuffer(payload, dtype=torch.uint8) if payload else None


def dispatch(target: object, message: Message) -> Reply:
    arguments, payload = message
    if payload:
        arguments["payload"] = as_tensor(payload)
    return getattr(target, arguments.pop("call"))(**arguments)


def is_out_of_memory(error: BaseException) -> bool:
    # The CPU's allocator, and CUDA's libraries, have no exception of their own for it.
    signs = ["can't allocate memory", "out of memory", "not enough memory", "_ALLOC_FAILED"]
    return isinstance(error, torch.OutOfMemoryError | MemoryError) or any(sign in str(error) for sign in signs)


def serve(node: wire.Connection, target: object, recover: Callable[[], None] | None) -> None:
    """`recover` is called after a lack of memory. Without it, that ends the process, as any exception does that no reply stands for."""
    while True:
        try:
            message = wire.receive(node)
        except EOFError:
            return
        reply, payload = _answer(target, message, recover is not None)
        if recover and "out_of_memory" in reply:
            recover()
        wire.send(node, reply, payload)


def _answer(target: object, message: Message, recovers: bool) -> tuple[dict[str, Any], memoryview]:
    try:
        value, numbers = dispatch(target, message)
        return {"done": value}, as_bytes(numbers)
    except Unsupported as error:
        return {"unsupported": str(error)}, as_bytes(None)
    except Exception as error:
        if not (recovers and is_out_of_memory(error)):
            raise
        return {"out_of_memory": str(error)[:400]}, as_bytes(None)
