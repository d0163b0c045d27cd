"""Lets vLLM's CUDA wheel run on a CPU, for tests: its model runner for GPUs, with Triton's interpreter.

The wheel has no compiled operators for CPUs, so these are written in plain PyTorch here. This shows routes, scheduler,
caches and loaders, and nothing about CUDA kernels. `scripts/engine_cpu.sh` installs it, and it never ships.
"""

import atexit
import gc
import os

ENVIRONMENT = {
    "VLLM_TARGET_DEVICE": "cpu",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_CPU_INT4_W4A8": "0",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "TRITON_INTERPRET": "1",
    "TORCHDYNAMO_DISABLE": "1",
    "CUDA_VISIBLE_DEVICES": "",
}


def set_environment() -> None:
    """Runs at each start of the interpreter, so it imports nothing."""
    os.environ.update(ENVIRONMENT)
    # Full garbage collections, during the imports and at exit, take a quarter of a short PyTorch process's time.
    gc.set_threshold(*gc.get_threshold()[:2], 1000)
    atexit.register(gc.freeze)


def register() -> None:
    """The entry point in `vllm.general_plugins`."""
    from . import adapters, layers, sampling

    adapters.install()
    layers.install()
    sampling.install()
