"""Runs at the start of each Python on the CUDA stub: it fakes the values that no kernel computes, and logs what the stub counts.

The log is the file CUDA_STUB_LOG, with a line of JSON for each event. `node/external/tests/cuda_stub` reads it.
"""

import copy
import ctypes
import functools
import importlib.abc
import importlib.machinery
import json
import os
import sys
import threading
import time

PATCHES = {}
COUNTERS = ("launches", "syncs", "uploaded_bytes", "downloaded_bytes")


def counter(name):
    return ctypes.c_longlong.in_dll(ctypes.CDLL("libcuda.so.1"), f"stub_{name}")


def counts(since=None):
    return {name: counter(name).value - (since[name] if since else 0) for name in COUNTERS}


def log(event, **fields):
    with open(os.environ["CUDA_STUB_LOG"], "a") as file:
        print(json.dumps({event: fields}), file=file)


def count_moved_bytes():
    """Keeps all that this process has copied between host and card in a file beside the log."""

    def write():
        path = f"{os.environ['CUDA_STUB_LOG']}.moved-{os.getpid()}"
        while True:
            with open(f"{path}.new", "w") as file:
                print(counter("uploaded_bytes").value + counter("downloaded_bytes").value, file=file)
            os.replace(f"{path}.new", f"{path}.bytes")
            time.sleep(0.1)

    if os.environ.get("CUDA_STUB_COUNTS_MOVES"):
        threading.Thread(target=write, daemon=True).start()


def after_import(name):
    return functools.partial(PATCHES.__setitem__, name)


def around(owner, name):
    """The decorated function takes the place of the owner's, and gets that as its first argument."""

    def replace(wrapper):
        original = getattr(owner, name)
        setattr(owner, name, functools.wraps(original)(lambda *args, **kwargs: wrapper(original, *args, **kwargs)))

    return replace


class Patcher(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path, target=None):
        spec = name in PATCHES and importlib.machinery.PathFinder.find_spec(name, path)
        if not spec:
            return None

        @around(spec.loader, "exec_module")
        def _(execute, module):
            execute(module)
            PATCHES[name](module)

        return spec


sys.meta_path.insert(0, Patcher())


@after_import("starling_noise")
def _(module):
    @around(module, "works")
    def _(works, check, *rest):
        """The kernels are compiled and launched. `tests/python/draw_kernels.py` checks their values."""
        return works(lambda: check() or True, *rest)


@after_import("vllm.model_executor.kernels.linear.cute_dsl.skinny_gemm")
def _(module):
    @around(module.ShapeDynamicSkinnyGemm, "_compile")
    def _(compile_kernel, gemm, *key):
        """The kernel is compiled and not launched: CuTe DSL links a CUDA runtime that needs the real driver's private interface."""
        compile_kernel(gemm, *key)
        gemm._compiled[key] = lambda *_: None


@after_import("vllm.v1.core.sched.scheduler")
def _(module):
    computed = {}

    @around(module.Scheduler, "update_from_output")
    def _(update, scheduler, scheduled, output):
        """Each request draws token 0, with log-probabilities as `starling_draw.py` reports them."""
        import numpy
        import torch
        from vllm.v1.outputs import LogprobsLists, LogprobsTensors

        computed.update((new.req_id, new.num_computed_tokens) for new in scheduled.scheduled_new_reqs)
        output.sampled_token_ids = [[] for _ in output.req_ids]
        for name, sampled in zip(output.req_ids, output.sampled_token_ids):
            if request := scheduler.requests.get(name):
                computed[name] = computed.get(name, 0) + scheduled.num_scheduled_tokens[name]
                sampled += [0] * (computed[name] >= request.num_prompt_tokens)
                if name in output.prompt_logprobs_dict:
                    ids = torch.tensor(request.prompt_token_ids[1:])[:, None].repeat(1, 2)
                    # Each adapter moves the scores.
                    scores = torch.full(ids.shape, -1 - 0.001 * (request.lora_request.lora_int_id if request.lora_request else 0))
                    output.prompt_logprobs_dict[name] = LogprobsTensors(ids, scores, torch.ones_like(ids[:, 0]))
        if output.logprobs is not None:
            rows, columns = output.logprobs.logprobs.shape
            ids = numpy.tile(numpy.arange(-1, columns - 1).clip(0), (rows, 1))
            output.logprobs = LogprobsLists(ids, numpy.where(ids == 0, -numpy.log1p(2 / 34), -33.0), numpy.ones(rows, int))
        return update(scheduler, scheduled, output)


@after_import("vllm.v1.worker.gpu.model_runner")
def _(module):
    step = {}

    @around(module.GPUModelRunner, "execute_model")
    def _(execute, runner, scheduled, *args, **kwargs):
        step.update(before=counts(), requests=len(scheduled.num_scheduled_tokens), tokens=scheduled.total_num_scheduled_tokens)
        return execute(runner, scheduled, *args, **kwargs)

    @around(module.GPUModelRunner, "sample_tokens")
    def _(sample, *args):
        output = sample(*args)
        if step["requests"] == step["tokens"]:
            log("decoded", requests=step["requests"], peak_bytes=counter("peak_bytes").value, **counts(step["before"]))
        return output


@after_import("vllm.v1.worker.gpu_worker")
def _(module):
    @around(module.Worker, "init_device")
    def _(initialize, *args):
        count_moved_bytes()
        return initialize(*args)

    @around(module.Worker, "sleep")
    def _(sleep, *args, **kwargs):
        before = counts()
        sleep(*args, **kwargs)
        log("offloaded", is_vllm=True, used_bytes=counter("used_bytes").value, **counts(before))


@after_import("vllm.v1.engine.core")
def _(module):
    planned = []

    @around(module, "plan_kv_cache")
    def _(plan, config, layers, available, groups):
        planned[:] = layers, groups
        return plan(config, layers, available, groups)

    @around(module.EngineCore, "_initialize_kv_caches")
    def _(initialize, core, config):
        from vllm.v1.core import kv_cache_planning as planning

        cache = initialize(core, config)
        block_bytes, (layers, groups) = cache.pipeline_stages[0].bytes_per_block, planned

        def blocks_for(tokens):
            """The fewest with which vLLM's own check accepts a context."""
            other = copy.copy(config)
            other.model_config = copy.copy(config.model_config)
            other.model_config.max_model_len = other.model_config.original_max_model_len = tokens
            builder = planning.get_kv_cache_config_builder(config)
            blocks = 1 + -(-planning._max_memory_usage_bytes_from_groups(builder, other, groups) // block_bytes)
            planning.plan_kv_cache(other, layers, [blocks * block_bytes], groups)
            return blocks

        block_tokens = config.cache_config.block_size
        counter("peak_bytes").value = counter("used_bytes").value
        log(
            "started",
            used_bytes=counter("used_bytes").value,
            blocks=cache.num_blocks,
            block_bytes=block_bytes,
            block_tokens=block_tokens,
            spare_blocks=blocks_for(8 * block_tokens) - 8,
            needs_block_per_sequence=cache.has_mamba_layers,
        )
        return cache


@after_import("rank")
def _(module):
    import torch

    begun = {}
    count_moved_bytes()

    @around(torch.nn.functional, "scaled_dot_product_attention")
    def _(attend, *args, **kwargs):
        """Notes the kernel that PyTorch chooses for these very arguments."""
        begun["attention"] = torch.nn.attention.SDPBackend(torch._fused_sdp_choice(*args, **kwargs)).name
        return attend(*args, **kwargs)

    @around(module.Rank, "forward")
    def _(forward, rank, samples, checkpointing, **rest):
        torch.cuda.reset_peak_memory_stats()
        begun.update(counts=counts(), held=torch.cuda.memory_allocated(), tokens=sum(map(len, samples["rows"])), checkpointed=checkpointing)
        return forward(rank, samples, checkpointing, **rest)[0], torch.full((len(samples["targets"]), 3), -1.0)

    @around(module.Rank, "backward")
    def _(backward, *args, **kwargs):
        reply = backward(*args, **kwargs)
        log(
            "trained",
            tokens=begun["tokens"],
            is_checkpointed=begun["checkpointed"],
            peak_bytes=torch.cuda.max_memory_allocated() - begun["held"],
            held_bytes=begun["held"],
            attention=begun.get("attention", "NONE"),
            **counts(begun["counts"]),
        )
        return reply

    @around(module.Rank, "logprobs")
    def _(logprobs, *args, **kwargs):
        return None, torch.full(logprobs(*args, **kwargs)[1].shape, -1.0)

    @around(module.Rank, "norm")
    def _(norm, rank):
        norm(rank)
        return 1.0, None

    @around(module.Rank, "read")
    def _(read, *args, **kwargs):
        return None, read(*args, **kwargs)[1].cpu().normal_()

    @around(module.Rank, "offload")
    def _(offload, rank):
        before = counts()
        reply = offload(rank)
        log("offloaded", used_bytes=counter("used_bytes").value, **counts(before))
        return reply
