"""Traces the functions of tests/python/objectives.py and of the guide, and records what others compute for them.

SAPO and VESPO are compared with `GRPOTrainer._compute_loss` of TRL 1.21, and MaxRL with SkyRL's estimator, which is read
from a checkout of SkyRL. Run it with a Python that has PyTorch and TRL:

    python tests/goldens/make_formula_goldens.py PATH/TO/ppo_utils.py > tests/goldens/formulas.json
"""

import ast
import collections
import json
import pathlib
import sys
import types
import typing
from unittest import mock

import numpy
import torch
import trl

ROOT = pathlib.Path(__file__).parents[2]
sys.path += [str(ROOT / "python"), str(ROOT / "tests/python"), str(ROOT / "examples/python")]

import objectives  # noqa: E402
from own_loss import maxrl  # noqa: E402
from starling._formulas import lines_of  # noqa: E402

torch.manual_seed(1)
LENGTHS = [5, 2, 9, 3, 7, 4]
MASK = (torch.arange(max(LENGTHS)) < torch.tensor(LENGTHS)[:, None]).double()
OLD = (-0.4 - 3 * torch.rand(MASK.shape)).double()
# The first episode is on-policy, where clamps and minima have their ties.
LOGP = (OLD + 0.7 * (torch.rand(MASK.shape) - 0.5) * (torch.arange(len(LENGTHS)) > 0)[:, None]).float().double().requires_grad_()
ENTROPY = (3 * torch.rand(MASK.shape)).double().requires_grad_()
ADVANTAGES = torch.tensor([1.25, -0.75, 0.5, 0.0, -1.5, 2.0]).double()


def loss_of_trl(loss_type):
    trainer = mock.MagicMock(
        args=trl.GRPOConfig(loss_type=loss_type, use_cpu=True, steps_per_generation=1),
        loss_type=loss_type,
        importance_sampling_level="token",
        top_entropy_quantile=1.0,
        beta=0.0,
        use_vllm=False,
        off_policy_mask_threshold=None,
        aux_loss_enabled=False,
        _entropy_bonus_enabled=False,
        current_gradient_accumulation_steps=1,
        get_gamma_weights=trl.GRPOTrainer.get_gamma_weights,
        accelerator=types.SimpleNamespace(num_processes=1, gather=lambda it: it, reduce=lambda it, **_: it),
    )
    trainer._get_per_token_logps_and_entropies.return_value = LOGP, ENTROPY.detach(), None
    inputs = dict.fromkeys(["prompt_ids", "prompt_mask", "completion_ids", "completion_mask"], MASK)
    inputs.update(advantages=ADVANTAGES, old_per_token_logps=OLD, num_items_in_batch=MASK.sum())
    return trl.GRPOTrainer._compute_loss(trainer, None, inputs)


def loss_of_autograd(function):
    episodes = [function(LOGP[i, :n], OLD[i, :n], ENTROPY[i, :n], ADVANTAGES[i].expand(n)) for i, n in enumerate(LENGTHS)]
    return torch.cat(episodes).mean()


def case(function, aggregation, loss):
    derivatives = torch.stack(torch.autograd.grad(loss, [LOGP, ENTROPY], materialize_grads=True), dim=-1)[MASK > 0]
    formula = lines_of("loss", function)
    return {"formula": formula, "aggregation": aggregation, "loss": loss.item(), "derivatives": derivatives.flatten().tolist()}


def advantages_of_skyrl(rewards):
    module = ast.parse(pathlib.Path(sys.argv[1]).read_text())
    (function,) = [it for it in module.body if getattr(it, "name", "") == "compute_maxrl_advantage"]
    function.decorator_list = []
    names = {"torch": torch, "np": numpy, "defaultdict": collections.defaultdict, **vars(typing)}
    exec(ast.unparse(function), names)
    column = rewards.reshape(-1, 1).clone()
    groups = numpy.arange(len(rewards)).repeat(rewards.shape[1])
    return names[function.name](token_level_rewards=column, response_mask=torch.ones_like(column), index=groups)[0].flatten().tolist()


REWARDS = torch.cat([(torch.rand(4, 8) < 0.3).float(), torch.rand(2, 8), torch.zeros(1, 8), torch.ones(1, 8)]).double()
COLUMNS = {"logp": LOGP, "old_logp": OLD, "entropy": ENTROPY}
GOLDENS = {
    "episodes": [
        {"advantage": ADVANTAGES[i].item(), **{key: it[i, :n].tolist() for key, it in COLUMNS.items()}} for i, n in enumerate(LENGTHS)
    ],
    "losses": {
        "sapo": case(objectives.sapo, "sequence_mean", loss_of_trl("sapo")),
        "vespo": case(objectives.vespo, "token_mean", loss_of_trl("vespo")),
        "every_operation": case(objectives.every_operation, "token_mean", loss_of_autograd(objectives.every_operation)),
    },
    "maxrl": {"formula": lines_of("advantage", maxrl), "rewards": REWARDS.tolist(), "advantages": advantages_of_skyrl(REWARDS)},
}
print(json.dumps(GOLDENS))
