"""From logits to the log-probabilities and entropies of chosen tokens, and back to the gradient of the logits.

The derivative is written out, so that a compiled kernel reads the logits and keeps nothing else of their size.
"""

from typing import NamedTuple

import torch
from torch import Tensor

# The logit of a token that a grammar does not allow. Minus infinity would make the entropy NaN.
MASKED_LOGIT = -1e9
# Without fusion, `scores` and `gradient` keep two copies of each logit in f32.
UNFUSED_BYTES = 8


class Targets(NamedTuple):
    """A token for each row of logits, and how it was drawn."""

    tokens: Tensor
    temperatures: Tensor
    # Bit `t % 8` of a row's byte `t // 8` allows token `t`.
    masks: Tensor | None = None

    def of_rows(self, rows: Tensor) -> "Targets":
        return Targets(self.tokens[rows], self.temperatures[rows], None if self.masks is None else self.masks[rows])


def tempered(logits: Tensor, targets: Targets) -> Tensor:
    """A copy in f32, divided by the temperatures and masked."""
    values = logits.float() / targets.temperatures[:, None]
    if targets.masks is None:
        return values
    bits = 1 << torch.arange(8, dtype=torch.uint8, device=logits.device)
    return values.masked_fill_((targets.masks[:, :, None] & bits).flatten(1)[:, : logits.shape[1]] == 0, MASKED_LOGIT)


def scores(logits: Tensor, targets: Targets) -> Tensor:
    """For each row the log-probability of its token, the entropy, and the logarithm of the softmax's denominator."""
    shifted = tempered(logits, targets)
    largest = shifted.amax(1, keepdim=True)
    weights = shifted.sub_(largest).exp()
    total = weights.sum(1, keepdim=True)
    entropy = total.log() - weights.mul_(shifted).sum(1, keepdim=True) / total
    return torch.cat([shifted.gather(1, targets.tokens[:, None]) - total.log(), entropy, largest + total.log()], 1)


def gradient(logits: Tensor, targets: Targets, found: Tensor, derivatives: Tensor) -> Tensor:
    """That of the logits, from their `scores` and the derivatives by the log-probability and by the entropy."""
    logprob, entropy, log_total = found.split(1, dim=1)
    by_logprob, by_entropy = (derivatives / targets.temperatures[:, None]).split(1, dim=1)
    logprobs = tempered(logits, targets).sub_(log_total)
    of_all = logprobs.exp().mul_(logprobs.add_(entropy).mul_(-by_entropy).sub_(by_logprob))
    # For a likely token, adding its own term to the rounded one of all tokens would cancel most digits.
    of_token = -by_logprob * logprob.expm1() - by_entropy * logprob.exp() * (logprob + entropy)
    return of_all.to(logits.dtype).scatter_(1, targets.tokens[:, None], of_token.to(logits.dtype))
