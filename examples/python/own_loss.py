"""Trains SmolLM2 to pick the largest of three numbers, with the loss of SAPO and, if asked, the advantages of MaxRL.

docs/training/custom-loss.md explains it. Usage: python own_loss.py [--maxrl] [--seed N]
"""

import argparse
import itertools
import random
from typing import Any

import starling


def sapo(logp: Any, old_logp: Any, advantage: Any, tau_positive: float = 1.0, tau_negative: float = 1.05) -> Any:
    ratio = (logp - old_logp).exp()
    tau = starling.where(advantage > 0, tau_positive, tau_negative)
    gate = (tau * (ratio - 1)).sigmoid() * 4 / tau
    return -gate * advantage


def maxrl(reward: Any) -> Any:
    success_rate = reward.mean()
    return (reward - success_rate) / (success_rate + 1e-6)


def correct(completions: list[str], answer: list[str], **_: Any) -> list[float]:
    return [float(completion.strip() == expected) for completion, expected in zip(completions, answer)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--maxrl", action="store_true", help="use MaxRL's advantages in place of GRPO's")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    triples = random.Random(0).sample(list(itertools.permutations(range(10, 100), 3)), 3000)
    rows = [{"prompt": f"max(31, 85, 47) = 85\nmax(92, 14, 60) = 92\nmax{t} =", "answer": str(max(t))} for t in triples]
    name = f"{'sapo-maxrl' if options.maxrl else 'sapo'}-{options.seed}"
    job = starling.train(
        name=name,
        model="HuggingFaceTB/SmolLM2-135M-Instruct",
        tasks=rows[300:],
        heldout=rows[:300],
        reward=correct,
        loss=sapo,
        advantage=maxrl if options.maxrl else None,
        algorithm={"preset": "grpo", "aggregation": "sequence_mean"},
        steps=24,
        seed=options.seed,
        sampling={"max_tokens": 3},
        trainer={"lora": {"rank": 8, "alpha": 8}, "learning_rate": 3e-4, "schedule": {"shape": "constant"}},
        evaluate={"at_start": True, "at_end": True, "samples": 300},
    )
    for step in job:
        print(step.number, step.reward, step.metrics.get("loss_formula/ratio"), flush=True)
    before, after = job.evaluations
    print(f"held-out reward: {before.reward:.2f} before, {after.reward:.2f} after")


if __name__ == "__main__":
    main()
