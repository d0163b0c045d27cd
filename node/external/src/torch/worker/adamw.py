"""AdamW on f32 master weights, with the scalars that the node computes (`Update::scalars`)."""

import contextlib
import math
from collections.abc import Iterator, Sequence

import torch

from sharding import local

# Values whose squares are summed at a time.
NORM_BLOCK = 1 << 24


class Slot:
    """This rank's share of a trained parameter with its master weights, moments and gradient, all in f32.

    The model computes with the master weights as they are published, so that it is the model that samplers get.
    """

    def __init__(self, parameter: torch.nn.Parameter, published: torch.dtype) -> None:
        self.parameter, self.published = parameter, published
        if not parameter.is_contiguous():
            parameter.data = parameter.data.contiguous()
        is_exact = parameter.dtype == published == torch.float32
        self.own_master = None if is_exact else local(parameter).to(torch.float32, copy=True)
        self.first, self.second = torch.zeros_like(self.master), torch.zeros_like(self.master)
        self.gradient: torch.Tensor | None = None
        # The published weights of former versions in host memory, the newest first.
        self.former: list[torch.Tensor] = []
        # Those of the reference policy, if that has adapters.
        self.reference: torch.Tensor | None = None
        parameter.requires_grad_(True)
        parameter.register_post_accumulate_grad_hook(self._collect)

    @property
    def master(self) -> torch.Tensor:
        return local(self.parameter) if self.own_master is None else self.own_master

    def part(self, name: str) -> torch.Tensor:
        if name == "reference":
            self.reference = torch.empty_like(self.master, device="cpu") if self.reference is None else self.reference
            return self.reference
        if name == "gradient":
            self.gradient = torch.zeros_like(self.master) if self.gradient is None else self.gradient.contiguous()
            return self.gradient
        return {"first_moment": self.first, "second_moment": self.second, "master": self.master}[name]

    def _collect(self, parameter: torch.Tensor) -> None:
        """Sums the gradients of passes in f32: in bf16 a small one would be lost beside the sum."""
        if parameter.grad is not None:
            more, parameter.grad = local(parameter.grad), None
            self.gradient = more.float() if self.gradient is None else self.gradient.add_(more)

    def clear(self) -> None:
        self.gradient = self.parameter.grad = None

    def publish(self) -> None:
        if self.own_master is not None:
            local(self.parameter).copy_(self.own_master.to(self.published))

    def keep(self, versions: int) -> None:
        del self.former[versions - 1 :]
        self.former.insert(0, self.master.to(self.published).to("cpu", copy=True))

    @contextlib.contextmanager
    def replaced(self, weights: torch.Tensor) -> Iterator[None]:
        """The parameter has these weights meanwhile."""
        current = self.master.to("cpu", copy=True) if self.own_master is None else None
        local(self.parameter).copy_(weights)
        try:
            yield
        finally:
            if current is not None:
                local(self.parameter).copy_(current)
            self.publish()

    def follow_parameter(self) -> None:
        device = self.parameter.device
        self.first, self.second = self.first.to(device), self.second.to(device)
        if self.own_master is not None:
            self.own_master = self.own_master.to(device)
        if self.gradient is not None:
            self.gradient = self.gradient.to(device)

    def updated(self, of_vectors: Sequence[float], of_matrices: Sequence[float], in_place: bool) -> list[torch.Tensor]:
        scale, keep, b1, b2, step, correction, eps = of_matrices if self.parameter.dim() > 1 else of_vectors
        # A parameter that no pass has reached has a gradient of zero, and its moments decay.
        gradient = torch.zeros_like(self.master) if self.gradient is None else self.gradient
        g, w, m, v = (tensor if in_place else tensor.clone() for tensor in (gradient, self.master, self.first, self.second))
        g.mul_(scale)
        m.mul_(b1).add_(g, alpha=1 - b1)
        v.mul_(b2).addcmul_(g, g, value=1 - b2)
        denominator = torch.sqrt(v, out=g).mul_(correction).add_(eps)
        w.mul_(keep).addcdiv_(m, denominator, value=-step)
        return [w, m, v]


def gradient_norm(slots: Sequence[Slot]) -> float:
    blocks = [block for slot in slots if slot.gradient is not None for block in slot.gradient.reshape(-1).split(NORM_BLOCK)]
    parts = torch.stack([_scaled_squares(block) for block in blocks if len(block)]).tolist() if blocks else []
    return math.hypot(*(largest * math.sqrt(squares) for largest, squares in parts))


def _scaled_squares(block: torch.Tensor) -> torch.Tensor:
    """The largest value, and the sum of the squares in units of it. Apple's and some of Intel's GPUs have no f64."""
    largest = block.abs().amax().clamp(min=torch.finfo(torch.float32).tiny)
    return torch.stack([largest, (block / largest).square_().sum()])


def stays_finite(slots: Sequence[Slot], of_vectors: Sequence[float], of_matrices: Sequence[float]) -> bool:
    return all(tensor.isfinite().all() for slot in slots for tensor in slot.updated(of_vectors, of_matrices, in_place=False))


def update(slots: Sequence[Slot], of_vectors: Sequence[float], of_matrices: Sequence[float]) -> None:
    for slot in slots:
        slot.updated(of_vectors, of_matrices, in_place=True)
        slot.clear()
        slot.publish()
