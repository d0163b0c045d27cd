"""What differs between PyTorch's kinds of devices, and the choice of a device and a precision."""

import gc
import time
from typing import Any

import torch

# bf16 takes half the memory, and so is chosen unless it takes this much longer than f32.
BF16_SLOWDOWN_MAX = 1.5
# Of a device's logits and gradient, as a share of the norm of the CPU's.
TOLERANCES = {torch.float32: 0.01, torch.bfloat16: 0.1}


def select(name: str) -> torch.device:
    device = torch.device(name)
    if device.type == "cuda":
        if not torch.cuda.is_available():
            raise RuntimeError(f"PyTorch {torch.__version__} finds no GPU; `starling doctor` checks the driver")
        # cuDNN, which an H100 prefers, plans its attention anew for each length of a pass, and that takes a second.
        torch.backends.cuda.enable_cudnn_sdp(False)
    if device.index is not None:
        torch.get_device_module(device).set_device(device)
    return device


def kind_of(device: torch.device) -> str:
    """ROCm calls itself `cuda`."""
    return "rocm" if device.type == "cuda" and torch.version.hip else device.type


def memory(device: torch.device) -> tuple[int, int]:
    """The free bytes of a GPU, and all of them."""
    if device.type == "mps":
        total = torch.mps.recommended_max_memory()
        return total - torch.mps.driver_allocated_memory(), total
    return torch.get_device_module(device).mem_get_info()


def free_cache(device: torch.device) -> None:
    if device.type != "cpu":
        gc.collect()
        if device.type == "cuda":
            # A workspace may lie within a block as large as the model, which would stay reserved for its sake.
            torch._C._cuda_clearCublasWorkspaces()
        torch.get_device_module(device).empty_cache()


def limit(device: torch.device, memory_bytes: int | None) -> None:
    """The allocator would otherwise keep what it has freed from other engines, and on a Mac it would swap."""
    if device.type != "cpu":
        free_cache(device)
        total = memory(device)[1]
        torch.get_device_module(device).set_per_process_memory_fraction(min(1.0, (memory_bytes or total) / total))


def _seconds(device: torch.device, dtype: torch.dtype) -> float:
    """The time of a product and its backward pass. Without instructions for bf16, the latter may take 40 times as long."""
    size = 384 if device.type == "cpu" else 2048
    values, weights = (torch.ones(size, size, device=device, dtype=dtype, requires_grad=True) for _ in range(2))
    times: list[float] = []
    while len(times) < 2 or (len(times) < 20 and sum(times[1:]) < 0.2):
        start = time.perf_counter()
        gradients = torch.autograd.grad(torch.nn.functional.linear(values, weights), [values, weights], values.detach())
        gradients[-1][0, 0].item()
        times.append(time.perf_counter() - start)
    return min(times)


def _logits_and_gradient(device: torch.device, dtype: torch.dtype) -> list[torch.Tensor]:
    import transformers

    torch.manual_seed(0)
    sizes = dict(vocab_size=256, hidden_size=128, intermediate_size=256, num_attention_heads=2, num_key_value_heads=1)
    model = transformers.AutoModelForCausalLM.from_config(transformers.LlamaConfig(**sizes, num_hidden_layers=2)).to(device, dtype)
    tokens = torch.arange(96, device=device).view(2, 48)
    output = model(input_ids=tokens, labels=tokens)
    gradient = torch.cat([part.flatten() for part in torch.autograd.grad(output.loss, list(model.parameters()))])
    return [tensor.detach().float().cpu() for tensor in (output.logits, gradient)]


def _fault(device: torch.device, dtype: torch.dtype) -> str | None:
    """How a tiny model's results differ from those on the CPU."""
    try:
        both = zip(_logits_and_gradient(device, dtype), _logits_and_gradient(torch.device("cpu"), torch.float32))
        for name, (found, expected) in zip(("logits", "gradients"), both):
            if not (error := ((found - expected).norm() / expected.norm()).item()) <= TOLERANCES[dtype]:
                return f"its {name} differ from the CPU's by {error:.0%}"
    except Exception as error:
        return f"it fails with {error!r:.200}"
    return None


def _precision(device: torch.device, asked: str | None) -> tuple[str, str]:
    """With the reason."""
    if asked:
        return asked, "--engine-dtype says so"
    if device.type != "cpu" and (fault := _fault(device, torch.bfloat16)):
        return "f32", f"in bf16 {fault}"
    slowdown = _seconds(device, torch.bfloat16) / _seconds(device, torch.float32)
    return "bf16" if slowdown <= BF16_SLOWDOWN_MAX else "f32", f"bf16 takes {slowdown:.2g} times as long as f32 here"


def choose(name: str, dtype: str | None) -> dict[str, Any]:
    """As `TorchDevice` of `../device.rs`. `name` is that of a device, or `auto`."""
    accelerator = torch.accelerator.current_accelerator(check_available=True) if name == "auto" else None
    device, warning = select(str(accelerator or "cpu") if name == "auto" else name), None
    if device.type != "cpu" and (fault := _fault(device, torch.bfloat16 if dtype == "bf16" else torch.float32)):
        device, warning = torch.device("cpu"), f"PyTorch leaves its device `{device}` unused, as {fault}"
    dtype, reason = _precision(device, dtype)
    found = {"version": ".".join(torch.__version__.split(".")[:2]), "kind": kind_of(device), "dtype": dtype, "dtype_reason": reason}
    if device.type == "cpu":
        return {**found, "warning": warning}
    free_cache(device)
    (free, total), module = memory(device), torch.get_device_module(device)
    properties = None if device.type == "mps" else module.get_device_properties(device)
    shares_memory = properties is None or any(getattr(properties, flag, False) for flag in ("is_integrated", "is_integrated_gpu"))
    gpu = {"device": str(device), "name": getattr(properties, "name", "Apple's GPU"), "free_bytes": free, "total_bytes": total}
    return {**found, "gpu": {**gpu, "shares_memory": shares_memory}}
