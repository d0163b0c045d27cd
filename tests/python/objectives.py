"""Losses as a researcher writes them with PyTorch. Each takes one episode's tensors, or traced values in their place."""

import math

import torch


def sapo(logp, old_logp, advantage, tau_positive=1.0, tau_negative=1.05):
    ratio = torch.exp(logp - old_logp)
    tau = torch.where(advantage > 0, tau_positive, tau_negative)
    gate = torch.sigmoid(tau * (ratio - 1)) * 4 / tau
    return -gate * advantage


def vespo(logp, old_logp, advantage):
    with torch.no_grad():
        log_weight = torch.clamp(torch.clamp(logp - old_logp, -20, 20).sum(dim=-1, keepdim=True), math.log(1e-8), 20)
        power = torch.where(advantage >= 0, 2.0, 3.0)
        decay = torch.where(advantage >= 0, 3.0, 2.0)
        kernel = torch.exp(power * log_weight + decay * (1 - log_weight.exp())).nan_to_num(0.0, 0.0, 0.0)
    return -kernel * advantage * logp


def every_operation(logp, old_logp, entropy, advantage):
    drift = logp - old_logp
    keep = ((drift.abs() < 0.5) & ~(entropy >= 2.5)) | (advantage == 0)
    kinks = drift.clamp(max=0) + torch.minimum(drift, drift.detach()) + torch.max(logp, -entropy) + torch.clip(logp, min=-entropy)
    smooth = torch.nn.functional.softplus(drift) - torch.nn.functional.logsigmoid(logp) * torch.tanh(entropy) / (2 - logp) ** 0.5
    spread = logp.std(-1, unbiased=False) + drift.var(dim=-1) + logp.max(-1).values - torch.amin(entropy, -1) - (entropy - (logp - 1))
    powers = -(2**drift) + (-logp).sqrt().log1p() + torch.expm1(-(drift**2)) * drift.sign() + torch.relu(drift).square()
    scaled = torch.tensor(0.25) * torch.ones_like(logp).sum(-1) * logp.masked_fill(drift > 0, 1.5) + entropy.where(keep, logp)
    return (kinks * keep.float() + smooth + powers + scaled).mean(-1) * advantage + spread * torch.where(keep, logp, torch.zeros_like(logp))
