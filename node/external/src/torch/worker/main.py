"""The PyTorch worker: it answers the node's calls one by one, on the socket that is its standard input.

A message is the length of its JSON (u32) and of its payload (u64), the JSON, and the payload: raw little-endian numbers.
`../calls.rs` describes the calls. An exception that no reply stands for ends the worker with its traceback.
"""

import gc
import json
import os
import socket
import struct
from collections.abc import Sequence
from typing import Any

import torch

from adamw import Slot, gradient_norm, update
from checkpoint_names import CheckpointNames, Piece, Unsupported
from language_model import DTYPES, LanguageModel, Pass

LENGTHS = struct.Struct("<IQ")

Reply = tuple[Any, torch.Tensor | None]
DONE: Reply = (None, None)


class Worker:
    """Each public method is a call, whose arguments are the message's fields and `payload`."""

    def load(self, path: str, reference: str | None, device: str, dtype: str, published: str, lora: Any, probe: list[int]) -> Reply:
        self.device = torch.device(device)
        if device == "cuda" and not torch.cuda.is_available():
            raise RuntimeError(f"PyTorch {torch.__version__} finds no GPU; `starling doctor` checks the driver")
        self.model = LanguageModel(path, self.device, DTYPES[dtype], probe)
        self.reference = LanguageModel(reference, self.device, DTYPES[dtype], probe) if reference else None
        self.slots: list[Slot] = []
        self.tensors: list[tuple[Slot, Piece]] = []
        names = CheckpointNames(self.model.module, path)
        trained = self._train_adapters(names, lora, DTYPES[published]) if lora else self._train_weights(names, DTYPES[published])
        self.is_offloaded, self.is_stale = False, True
        loaded = {
            "version": ".".join(torch.__version__.split(".")[:2]),
            "device": "rocm" if device == "cuda" and torch.version.hip else device,
            "parameters": sum(parameter.numel() for parameter in self.model.module.parameters()),
            "trained": trained,
            "activations": self.model.measure(probe),
            "free_bytes": self._free_bytes(),
        }
        return loaded, None

    def _train_adapters(self, names: CheckpointNames, lora: Any, published: torch.dtype) -> list[Any]:
        pieces = {name: names.whole(f"{name}.weight") for name in self.model.linear_layers(lora["targets"])}
        adapted = {name: piece for name, piece in pieces.items() if piece}
        if not adapted:
            remedy = "train all weights instead" if "all-linear" in lora["targets"] else "try `all-linear`"
            raise Unsupported(f"trainer.lora.targets: expected linear layers of this checkpoint, got {lora['targets']}; {remedy}")
        # Factors in f32 are not rounded for a pass, whatever the base is computed in.
        dtype = self.model.dtype if published == torch.bfloat16 else torch.float32
        for factor in self.model.add_adapters(list(adapted), lora["rank"], lora["alpha"], dtype):
            self.slots.append(Slot(factor, published))
            self.tensors.append((self.slots[-1], Piece([], list(factor.shape))))
        return [{"names": piece.names, "shape": piece.shape} for piece in adapted.values()]

    def _train_weights(self, names: CheckpointNames, published: torch.dtype) -> list[Any]:
        for parameter, aliases in self.model.language_parameters().items():
            self.slots.append(Slot(parameter, published))
            self.tensors.extend((self.slots[-1], piece) for piece in names.pieces(aliases))
        return [{"names": piece.names, "shape": piece.shape} for _, piece in self.tensors]

    def _free_bytes(self) -> int | None:
        """What the GPU has left for passes, beside the gradients and the temporary copies of the largest tensor."""
        if self.device.type != "cuda":
            return None
        torch.cuda.empty_cache()
        sizes = [slot.parameter.numel() for slot in self.slots]
        return max(0, torch.cuda.mem_get_info()[0] * 9 // 10 - 4 * (sum(sizes) + max(sizes)))

    def _move(self, device: torch.device) -> None:
        for model in filter(None, [self.model, self.reference]):
            model.module.to(device)
        for slot in self.slots:
            slot.follow_parameter()

    def _prepare(self) -> None:
        """Brings everything to the device, and the model up to date with its master weights."""
        if self.is_offloaded:
            self._move(self.device)
        if self.is_stale:
            for slot in self.slots:
                slot.publish()
        self.is_offloaded = self.is_stale = False

    def logprobs(self, samples: Any, of_reference: bool) -> Reply:
        self._prepare()
        batch = Pass(self.device, **samples)
        if not of_reference:
            return None, self.model.score(batch)
        if self.reference:
            return None, self.reference.score(batch)
        with self.model.without_adapters():
            return None, self.model.score(batch)

    def forward(self, samples: Any, checkpointing: bool) -> Reply:
        self._prepare()
        return None, self.model.forward(Pass(self.device, **samples), checkpointing)

    def backward(self, payload: torch.Tensor) -> Reply:
        self.model.backward(payload.to(self.device).view(-1, 2))
        return DONE

    def clear(self) -> Reply:
        self.model.pending = None
        for slot in self.slots:
            slot.clear()
        return DONE

    def norm(self) -> Reply:
        norm = gradient_norm(self.slots)
        return (norm if norm < float("inf") else None), None

    def update(self, of_vectors: Sequence[float], of_matrices: Sequence[float], may_overflow: bool) -> Reply:
        self._prepare()
        return update(self.slots, of_vectors, of_matrices, may_overflow), None

    def read(self, tensor: int, part: str, dtype: str) -> Reply:
        slot, piece = self.tensors[tensor]
        return None, piece.take(slot.part(part)).to(DTYPES[dtype])

    def write(self, tensor: int, part: str, payload: torch.Tensor) -> Reply:
        slot, piece = self.tensors[tensor]
        piece.put(slot.part(part), payload)
        self.is_stale = True
        return DONE

    def offload(self) -> Reply:
        self.clear()
        self.is_offloaded = True
        self._move(torch.device("cpu"))
        free_cache()
        return DONE


def free_cache() -> None:
    if torch.cuda.is_initialized():
        gc.collect()
        torch.cuda.empty_cache()


def is_out_of_memory(error: Exception) -> bool:
    # The CPU's allocator, and CUDA's libraries, have no exception of their own for it.
    signs = ["can't allocate memory", "out of memory", "_ALLOC_FAILED"]
    return isinstance(error, torch.OutOfMemoryError | MemoryError) or any(sign in str(error) for sign in signs)


def receive(node: socket.socket, count: int) -> bytearray:
    received = bytearray(count)
    rest = memoryview(received)
    while rest:
        length = node.recv_into(rest)
        if length == 0:
            raise SystemExit
        rest = rest[length:]
    return received


def answer(worker: Worker, message: dict[str, Any]) -> tuple[dict[str, Any], memoryview]:
    try:
        value, numbers = getattr(worker, message.pop("call"))(**message)
        if numbers is None:
            return {"done": value}, memoryview(b"")
        return {"done": value}, memoryview(numbers.detach().cpu().reshape(-1).view(torch.uint8).numpy())
    except Unsupported as error:
        return {"unsupported": str(error)}, memoryview(b"")
    except Exception as error:
        if not is_out_of_memory(error):
            raise
        return {"out_of_memory": str(error)[:400]}, memoryview(b"")


def main() -> None:
    # Programs that the libraries start, such as compilers, must not inherit the socket.
    node = socket.socket(fileno=os.dup(0))
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    worker = Worker()
    while True:
        json_length, payload_length = LENGTHS.unpack(receive(node, LENGTHS.size))
        message = json.loads(receive(node, json_length))
        if payload_length:
            message["payload"] = torch.frombuffer(receive(node, payload_length), dtype=torch.float32)
        reply, payload = answer(worker, message)
        if "out_of_memory" in reply:
            free_cache()
        text = json.dumps(reply).encode()
        node.sendall(LENGTHS.pack(len(text), len(payload)) + text)
        node.sendall(payload)


if __name__ == "__main__":
    main()
