"""A call is a message that names a method. Its other fields are the arguments, and its payload is a tensor of bytes."""

from typing import Any

import torch

from wire import Message

Reply = tuple[Any, torch.Tensor | None]
DONE: Reply = (None, None)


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
    signs = ["can't allocate memory", "out of memory", "_ALLOC_FAILED"]
    return isinstance(error, torch.OutOfMemoryError | MemoryError) or any(sign in str(error) for sign in signs)
