"""Searches settings with Optuna over copies of a model, and checks the winner against the defaults before believing it.

The best of many noisy trials is partly the luckiest. So the winner and the defaults are trained again on seeds that no
trial had, and are compared on tasks that no trial was scored on.
"""

from __future__ import annotations

import argparse
import random
from typing import Any

import optuna
import starling

SUMS = [{"prompt": [{"role": "user", "content": f"{a}+{b}"}], "answer": str(a + b)} for a in range(10, 100) for b in range(10, 100)]
random.Random(0).shuffle(SUMS)
VALIDATION, TEST, TRAIN = SUMS[:500], SUMS[500:1000], SUMS[1000:]


def correct(completions: list[Any], answer: list[str], **kwargs: Any) -> list[float]:
    return [float(completion[0]["content"] == right) for completion, right in zip(completions, answer)]


def objective(study: starling.Study, trial: optuna.Trial) -> float:
    def prune(evaluation: starling.Evaluation) -> bool:
        trial.report(evaluation.reward, evaluation.step)
        return trial.should_prune()

    trial.suggest_float("trainer.learning_rate", 2e-5, 3e-3, log=True)
    trial.suggest_categorical("algorithm", ["grpo", "dr_grpo", "cispo"])
    result = study.trial(trial.params, f"Optuna's trial {trial.number}", prune=prune)
    if result.status != "finished" or result.score is None:
        raise optuna.TrialPruned
    return result.score


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=10)
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--episodes", type=int, default=500, help="episodes in an evaluation")
    parser.add_argument("--seeds", type=int, default=4, help="fresh seeds for the comparison")
    parser.add_argument("--budget", type=int, default=50_000, help="episodes of the whole study")
    parser.add_argument("--out", default="sweep", help="the study's directory")
    options = parser.parse_args()
    study = starling.study(
        options.out,
        model="starling-byte",
        tasks=TRAIN,
        heldout=VALIDATION,
        test=TEST,
        reward=correct,
        steps=options.steps,
        groups_per_step=8,
        sampling={"max_tokens": 6},
        evaluate={"every": max(options.steps // 3, 1), "samples": options.episodes},
        budget=options.budget,
        seeds=options.seeds,
    )
    pruner = optuna.pruners.MedianPruner(n_startup_trials=2)
    search = optuna.create_study(direction="maximize", sampler=optuna.samplers.TPESampler(seed=0), pruner=pruner)
    try:
        search.optimize(lambda trial: objective(study, trial), n_trials=options.trials)
    except starling.BudgetExceeded as error:
        print(error)
    results = study.results()
    print(f"{len(results)} trials, of which {sum(trial.status == 'stopped' for trial in results)} were pruned")
    print(f"{study.conclude()}; see {study.report}")


if __name__ == "__main__":
    main()
