"""The sampling kernels that loop over the vocabulary, which takes Triton's interpreter seconds a token."""

import hashlib
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor


def gumbel_sample(
    logits: Tensor, slots: Tensor, temperature: Tensor, seed: Tensor, pos: Tensor, apply_temperature: bool, *_: Any, **__: Any
) -> Tensor:
    """As in vLLM's kernel, the noise depends on the seed, the position and the token, and on nothing else."""
    scores = logits.to(torch.float64, copy=True)
    for row, slot, position in zip(scores, slots.tolist(), pos.tolist()):
        if temperature[slot] == 0:
            continue
        if apply_temperature:
            row /= temperature[slot]
        key = hashlib.blake2b(f"{int(seed[slot])} {position}".encode(), digest_size=4).digest()
        generator = torch.Generator().manual_seed(int.from_bytes(key, "little"))
        row -= torch.empty_like(row).exponential_(generator=generator).log()
    return scores.argmax(dim=-1)


def token_logprobs(logits: Tensor, token_ids: Tensor) -> Tensor:
    return torch.log_softmax(logits, dim=-1, dtype=torch.float32).gather(-1, token_ids.long())


class Ranks:
    """Stands in for a kernel, which is called as `kernel[grid](...)`."""

    def __getitem__(self, _grid: Any) -> Callable[..., Tensor]:
        return lambda ranks, logits, _stride, ids, *_, **__: ranks.copy_((logits >= logits.gather(-1, ids.long()[:, None])).sum(-1))


def install() -> None:
    from vllm.v1.sample.ops import topk_topp_sampler
    from vllm.v1.worker.gpu.sample import gumbel, logprob, sampler

    gumbel.gumbel_sample = sampler.gumbel_sample = gumbel_sample
    logprob.compute_token_logprobs = token_logprobs
    logprob._ranks_kernel = Ranks()
    # The wheel lacks this operator.
    topk_topp_sampler.apply_top_k_top_p_cpu = topk_topp_sampler.apply_top_k_top_p_pytorch
