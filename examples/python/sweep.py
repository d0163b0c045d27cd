"""Searches settings with Optuna over copies of a model, and checks the winner against the defaults before believing it.

The best of many noisy trials is partly the luckiest. So the winner and the defaults are trained again on seeds that no
trial had, and are compared on tasks that no trial was scored on.
"""

from __future__ import annotations

import argparse
import math
import random
import statistics
import time
from typing import Any

import optuna
import starling

# Student's t at 97.5 %, by the number of seeds.
T_QUANTILES = {2: 12.706, 3: 4.303, 4: 3.182, 5: 2.776, 6: 2.571, 7: 2.447, 8: 2.365, 9: 2.306, 10: 2.262}
SUMS = [{"prompt": [{"role": "user", "content": f"{a}+{b}"}], "answer": str(a + b)} for a in range(10, 100) for b in range(10, 100)]
random.Random(0).shuffle(SUMS)
VALIDATION, HELD_BACK, TRAIN = SUMS[:500], SUMS[500:1000], SUMS[1000:]


def correct(completions: list[Any], answer: list[str], **kwargs: Any) -> list[float]:
    return [float(completion[0]["content"] == right) for completion, right in zip(completions, answer)]


class Sweep:
    def __init__(self, steps: int, episodes: int) -> None:
        self.steps, self.episodes = steps, episodes
        self.common: dict[str, Any] = {"tasks": TRAIN, "reward": correct, "groups_per_step": 8, "sampling": {"max_tokens": 6}}
        # The name of a dropped model stays taken.
        self.prefix = f"sweep-{int(time.time())}"
        self.base = starling.train(model="starling-byte", steps=0, heldout=VALIDATION, **self.common).wait().model

    def run(self, name: str, settings: dict[str, Any], seed: int, trial: optuna.Trial | None = None) -> float:
        """Trains a copy of the base. A trial is scored on the validation tasks, and any other run on the held-back ones."""
        model = starling.copy_model(self.base, f"{self.prefix}-{name}")
        evaluate = {"at_end": True, "every": max(self.steps // 3, 1) if trial else 0, "samples": self.episodes}
        heldout = VALIDATION if trial else HELD_BACK
        try:
            job = starling.train(model=model, steps=self.steps, seed=seed, heldout=heldout, evaluate=evaluate, **self.common, **settings)
            reported = 0
            for _ in job:
                for evaluation in job.evaluations[reported:] if trial else ():
                    reported += 1
                    if trial and evaluation.step < self.steps:
                        trial.report(evaluation.reward, evaluation.step)
                        if trial.should_prune():
                            job.stop()
                            raise optuna.TrialPruned
            return job.evaluations[-1].reward
        finally:
            starling.drop_model(model)


def settings_of(trial: optuna.trial.BaseTrial) -> dict[str, Any]:
    return {
        "trainer": {"learning_rate": trial.suggest_float("learning_rate", 2e-5, 3e-3, log=True)},
        "algorithm": trial.suggest_categorical("algorithm", ["grpo", "dr_grpo", "cispo"]),
    }


def is_better(gains: list[float]) -> tuple[bool, str]:
    """Whether the 95 % interval of the mean of the seeds' gains lies above 0, and that interval."""
    mean, half = statistics.mean(gains), T_QUANTILES[len(gains)] * statistics.stdev(gains) / math.sqrt(len(gains))
    return mean - half > 0, f"{mean:+.3f} ± {half:.3f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=10)
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--episodes", type=int, default=500, help="episodes in an evaluation")
    parser.add_argument("--seeds", type=int, default=4, choices=T_QUANTILES, help="fresh seeds for the comparison")
    options = parser.parse_args()
    sweep = Sweep(options.steps, options.episodes)
    pruner = optuna.pruners.MedianPruner(n_startup_trials=2)
    study = optuna.create_study(direction="maximize", sampler=optuna.samplers.TPESampler(seed=0), pruner=pruner)
    study.optimize(lambda trial: sweep.run(f"trial-{trial.number}", settings_of(trial), trial.number, trial), n_trials=options.trials)
    pruned = len(study.get_trials(states=[optuna.trial.TrialState.PRUNED]))
    print(f"the best of {options.trials} trials, of which {pruned} were pruned: {study.best_params}, {study.best_value:.3f}")

    winner, gains = settings_of(optuna.trial.FixedTrial(study.best_params)), []
    for seed in range(options.trials, options.trials + options.seeds):
        won, default = sweep.run(f"winner-{seed}", winner, seed), sweep.run(f"default-{seed}", {}, seed)
        print(f"seed {seed}, held-back tasks: winner {won:.3f}, defaults {default:.3f}", flush=True)
        gains.append(won - default)
    better, interval = is_better(gains)
    print(f"the winner is {'better than' if better else 'not shown to be better than'} the defaults: {interval}")


if __name__ == "__main__":
    main()
