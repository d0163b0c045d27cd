"""The noise of `protocol/src/draw.rs`, for vLLM's logits processor and for the trainer."""

import functools
import sys
from collections.abc import Callable

import torch
from torch import Tensor

# Seed, position, token and their noise: two of `TEST_VECTORS`.
TEST_VECTORS = [(42, 7, 35176, 12.80219), (2**64 - 1, 3, 151935, 0.14987)]
# Logits that get their noise at a time, which bounds the temporary tensors where nothing is fused.
CHUNK_LOGITS = 1 << 23


def splitmix64(x: int) -> int:
    x = (x ^ x >> 30) * 0xBF58476D1CE4E5B9 % 2**64
    x = (x ^ x >> 27) * 0x94D049BB133111EB % 2**64
    return x ^ x >> 31


def key_of(seed: int, position: int) -> int:
    return splitmix64((splitmix64(seed) + (position + 1) * 0x9E3779B97F4A7C15) % 2**64) >> 32


def with_noise(logits: Tensor, keys: Tensor) -> Tensor:
    """PyTorch cannot shift unsigned numbers, so these are int32 with the same bits, and a mask removes the sign of a shift."""
    x = (torch.arange(logits.shape[1], dtype=torch.int32, device=logits.device) * (0x9E3779B1 - 2**32)) ^ keys.to(torch.int32)[:, None]
    x = (x ^ (x >> 16 & 0xFFFF)) * (0x85EBCA6B - 2**32)
    x = (x ^ (x >> 13 & 0x7FFFF)) * (0xC2B2AE35 - 2**32)
    x = x ^ (x >> 16 & 0xFFFF)
    signed = (x.float() + 0.5) / 2**32
    uniform = torch.where(x < 0, signed + 1, signed).clamp(max=1 - 2**-24)
    return logits - torch.log(-torch.log1p(-uniform))


def gives_test_vectors(kernel: Callable[[Tensor, Tensor], Tensor], device: torch.device) -> bool:
    keys = torch.tensor([key_of(seed, position) for seed, position, _, _ in TEST_VECTORS], device=device)
    found = kernel(torch.zeros(len(keys), 1 + max(token for _, _, token, _ in TEST_VECTORS), device=device), keys)
    return all(abs(row[token].item() - noise) < 1e-3 for row, (_, _, token, noise) in zip(found, TEST_VECTORS))


def has_triton(device: torch.device) -> bool:
    """ROCm calls itself `cuda` too."""
    return device.type == "cuda" and not torch.version.hip and sys.platform == "linux"


def works(check: Callable[[], bool], device: torch.device, name: str) -> bool:
    """Whether a kernel for GPUs compiles and passes its check. If it does not, the node's log gets a warning."""
    if not has_triton(device):
        return False
    try:
        if check():
            return True
        why = "it does not give the test vectors"
    except Exception as error:
        why = f"{error!r:.300}"
    print(f"starling warns: the fused kernel of the {name} is not used, which is slower: {why}")
    return False


def fused_with_noise(logits: Tensor, keys: Tensor) -> Tensor:
    # PyTorch for the CPU comes without Triton.
    import starling_kernels

    return starling_kernels.with_noise(logits, keys)


@functools.cache
def kernel_for(device: torch.device) -> Callable[[Tensor, Tensor], Tensor]:
    """`with_noise` or its fused form, once that has given the test vectors on `device`."""
    if works(lambda: gives_test_vectors(fused_with_noise, device), device, "noise"):
        return fused_with_noise
    if not gives_test_vectors(with_noise, device):
        raise RuntimeError(f"{device} computes other noise than Starling's test vectors; `starling doctor` checks the driver")
    return with_noise


def chunk_rows(logits: Tensor) -> int:
    return max(1, CHUNK_LOGITS // logits.shape[1])


def draw(logits: Tensor, keys: Tensor) -> Tensor:
    """The drawn token of each row of f32 logits that are divided by the temperature."""
    rows, kernel = chunk_rows(logits), kernel_for(logits.device)
    return torch.cat([kernel(part, own).argmax(dim=1) for part, own in zip(logits.split(rows), keys.split(rows))])


def margins(logits: Tensor, keys: Tensor, tokens: Tensor) -> Tensor:
    """By how much each of `tokens` loses the draw of its row, for at most `chunk_rows` rows."""
    scores = kernel_for(logits.device)(logits, keys)
    return scores.amax(dim=1) - scores.gather(1, tokens[:, None])[:, 0]
