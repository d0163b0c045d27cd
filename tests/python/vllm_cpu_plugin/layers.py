"""The operators of `vllm._cpu_ops` for attention, experts, 4-bit weights and Qwen3.5's linear attention."""

import functools
import inspect
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional


def write_kv_cache(key: Tensor, value: Tensor, key_cache: Tensor, value_cache: Tensor, slots: Tensor, *_: Any, **__: Any) -> None:
    """A cache is [blocks, heads, tokens of a block, width]. Padding has a negative slot."""
    tokens = (slots >= 0).nonzero()[:, 0]
    block, offset = slots[tokens] // key_cache.shape[2], slots[tokens] % key_cache.shape[2]
    key_cache[block, :, offset] = key[tokens]
    value_cache[block, :, offset] = value[tokens]


def attention(
    query: Tensor,
    key_cache: Tensor,
    value_cache: Tensor,
    output: Tensor,
    query_start_loc: Tensor,
    seq_lens: Tensor,
    scale: float,
    sliding_window: int,
    block_table: Tensor,
    **_: Any,
) -> None:
    bounds = query_start_loc.tolist()
    for first, end, length, blocks in zip(bounds, bounds[1:], seq_lens.tolist(), block_table):
        if first == end:
            continue
        positions = torch.arange(length)
        block, offset = blocks[positions // key_cache.shape[2]].long(), positions % key_cache.shape[2]
        distance = positions[first - end :, None] - positions
        visible = distance >= 0
        if sliding_window > 0:
            visible &= distance < sliding_window
        by_head = [x.transpose(0, 1)[None] for x in (query[first:end], key_cache[block, :, offset], value_cache[block, :, offset])]
        mixed = functional.scaled_dot_product_attention(by_head[0], by_head[1], by_head[2], visible, scale=scale, enable_gqa=True)
        output[first:end] = mixed[0].transpose(0, 1).reshape_as(output[first:end])


def experts(output: Tensor, x: Tensor, gate_up: Tensor, down: Tensor, _b13: Any, _b2: Any, weights: Tensor, ids: Tensor, *_: Any) -> None:
    total = torch.zeros_like(x, dtype=torch.float32)
    for expert in ids.unique().tolist():
        tokens, choice = (ids == expert).nonzero(as_tuple=True)
        gate, up = functional.linear(x[tokens], gate_up[expert]).chunk(2, dim=-1)
        total.index_add_(0, tokens, functional.linear(functional.silu(gate) * up, down[expert]) * weights[tokens, choice, None].float())
    output.copy_(total)


def convolution_step(x: Tensor, states: Tensor, weight: Tensor, _bias: Any, _activation: Any, slots: Tensor, *_: Any) -> Tensor:
    """One token of each sequence through Qwen3.5's convolution, which has no bias and ends in SiLU."""
    inputs = torch.cat((states[slots.long()], x.unsqueeze(-1)), dim=-1)
    states[slots.long()] = inputs[:, :, 1:]
    return functional.silu(torch.linalg.vecdot(inputs.float(), weight.float())).to(x.dtype)


def gating(A_log: Tensor, a: Tensor, b: Tensor, dt_bias: Tensor) -> tuple[Tensor, Tensor]:
    """The logarithm of the state's decay, and the strength of its update."""
    return -torch.exp(A_log.float()) * functional.softplus(a.float() + dt_bias), torch.sigmoid(b.float())


def delta_rule(q: Tensor, k: Tensor, v: Tensor, g: Tensor, beta: Tensor, states: Tensor, slots: Tensor, bounds: list[int]) -> Tensor:
    """The gated delta rule (arXiv:2412.06464), token by token. A state is [heads, key width, value width]."""
    group = v.shape[2] // k.shape[2]
    queries = functional.normalize(q[0].float(), dim=-1).repeat_interleave(group, dim=1) / q.shape[-1] ** 0.5
    keys = functional.normalize(k[0].float(), dim=-1).repeat_interleave(group, dim=1)
    output = torch.empty_like(v[0])
    for slot, first, end in zip(slots.tolist(), bounds, bounds[1:]):
        state = states[slot].float()
        for t in range(first, end):
            state = state * torch.exp(g[t]).view(-1, 1, 1)
            error = v[0, t] - torch.einsum("hk,hkv->hv", keys[t], state)
            state = state + torch.einsum("h,hk,hv->hkv", beta[t], keys[t], error)
            output[t] = torch.einsum("hk,hkv->hv", queries[t], state)
        states[slot] = state
    return output


def delta_rule_prefill(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    g: Tensor,
    beta: Tensor,
    initial_state: Tensor,
    cu_seqlens: Tensor,
    initial_state_indices: Tensor,
    **_: Any,
) -> tuple[Tensor, None]:
    return delta_rule(query, key, value, g, beta, initial_state, initial_state_indices, cu_seqlens.tolist()).unsqueeze(0), None


def delta_rule_decode(
    A_log: Tensor,
    dt_bias: Tensor,
    q: Tensor,
    k: Tensor,
    v: Tensor,
    a: Tensor,
    b: Tensor,
    initial_state_source: Tensor,
    initial_state_indices: Tensor,
    cu_seqlens: Tensor,
    **_: Any,
) -> Tensor:
    g, beta = gating(A_log, a, b, dt_bias)
    return delta_rule(q, k, v, g, beta, initial_state_source, initial_state_indices, cu_seqlens.tolist()).unsqueeze(1)


def int4_product(input: Tensor, q_weight: Tensor, scales: Tensor, bias: Tensor | None, **_: Any) -> Tensor:
    """vLLM has packed the weights as [blocks of 16 outputs, inputs, 16 outputs], and the scales as [groups, outputs]."""
    codes = q_weight.view(torch.uint8).view(len(q_weight), -1, 8).transpose(0, 1)
    integers = torch.stack((codes & 15, codes >> 4), dim=-1).view(torch.int8).sub_(8)
    weights = integers.reshape(len(scales), -1, scales.shape[1]) * scales[:, None]
    return functional.linear(input, weights.flatten(0, 1).T, bias)


def keep_adapters_off_experts() -> None:
    """With `--enable-lora` vLLM asks for kernels of experts that take adapters, even if no expert gets one. Only GPUs have those."""
    from vllm.model_executor.layers.fused_moe.config import FusedMoEConfig

    FusedMoEConfig.is_lora_enabled = property(lambda _: False, lambda _, __: None)


def allow_linear_attention_in_f32() -> None:
    """vLLM insists on bf16 for the sake of its compiled operators."""
    from vllm.model_executor.layers.mamba.ops.cpu import gdn_attention as module

    @functools.wraps(module.cpu_gdn_attention_core)
    def core(mixed_qkv: Tensor, b: Tensor, a: Tensor, core_attn_out: Tensor, layer_name: Any) -> None:
        context = module.get_forward_context()
        layer = context.no_compile_layers[module._resolve_layer_name(layer_name)]
        if context.attn_metadata is not None:
            module._cpu_gdn_attention_nonspec(layer, context.attn_metadata[layer.prefix], mixed_qkv, b, a, core_attn_out)

    # PyTorch reads the operator's schema from the annotations.
    core.__signature__ = inspect.signature(module.cpu_gdn_attention_core, eval_str=True)  # type: ignore[attr-defined]
    module.cpu_gdn_attention_core = core


def install() -> None:
    from vllm import _cpu_ops
    from vllm.v1.worker import mamba_utils

    operators = {
        "cpu_attn_reshape_and_cache": write_kv_cache,
        "cpu_attention_with_kv_cache": attention,
        "cpu_attn_get_scheduler_metadata": lambda **_: None,
        "cpu_prepack_moe_weight": lambda weight, _isa: weight,
        "cpu_gemm_wna16": int4_product,
        "cpu_fused_moe": experts,
        "causal_conv1d_update_cpu_vec": convolution_step,
        "fused_gdn_gating_cpu": gating,
        "chunk_gated_delta_rule_cpu": delta_rule_prefill,
        "fused_sigmoid_gating_delta_rule_update_cpu": delta_rule_decode,
    }
    vars(_cpu_ops).update(operators)
    keep_adapters_off_experts()
    allow_linear_attention_in_f32()
    # A GPU copies each recurrent state in 16 tiles at once. Triton's interpreter would run them in turn, for every token.
    mamba_utils._TEMPORAL_TILES = 1
    torch.ops._C.init_cpu_memory_env = lambda _nodes: None
    # With AVX-512, vLLM would choose further compiled operators.
    torch.cpu._is_avx512_bf16_supported = lambda: False
