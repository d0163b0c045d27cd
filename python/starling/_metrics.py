"""Steps and evaluations with flat metrics, under the tags that `starling job export` uses."""

from __future__ import annotations

import dataclasses
import math
from typing import Any

_COUNTS = ("groups_uninformative", "trained_tokens", "ratios_out_of_range", "staleness_max", "staleness_mean", "timelines")
_TOKENS = ("tokens", "tokens_saved", "tokens_shared")
# A step that trained nothing has zeros here, which would look like a collapse.
_OF_UPDATES = (
    *("loss", "grad_norm", "learning_rate", "clip_fraction", "masked_fraction", "correction_weight"),
    *("mismatch_kl", "reference_kl", "entropy", "mfu"),
)


@dataclasses.dataclass(frozen=True)
class Step:
    """A committed step. `number` counts from 1 in its job, and `reward` is the mean over its episodes, or NaN without any."""

    number: int
    version: int
    reward: float
    metrics: dict[str, float] = dataclasses.field(repr=False)


@dataclasses.dataclass(frozen=True)
class Evaluation:
    """The scores on held-out tasks after `step` steps. `reward` is the mean over the sets, of greedy episodes if none were sampled."""

    step: int
    version: int
    reward: float
    metrics: dict[str, float] = dataclasses.field(repr=False)


def step_of(number: int, summary: dict[str, Any]) -> Step:
    given = summary["metrics"]
    flat = {f"train/{name}": given[name] for name in _COUNTS + _TOKENS + (_OF_UPDATES if given["trained_tokens"] else ())}
    flat["train/teacher_kl"] = given.get("teacher_kl")
    flat["train/mismatch_alarm"] = given["mismatch_alarm"] is not None
    flat["train/left_out"] = (given["left_out"] or {}).get("samples", 0)
    flat.update({f"time/{phase}_seconds": given[f"{phase}_ms"] / 1000 for phase in ("collect", "train", "replicate")})
    groups = {"reward": given["reward"], "judge": given["judges"], "episodes": given["episodes"], "forks": given["fork_causes"]}
    for group, values in {**groups, **_series(given["rollout_stats"])}.items():
        flat.update({f"{group}/{name}": value for name, value in values.items()})
    episodes = given["episodes"]
    reward = sum(mean * episodes[name] for name, mean in given["reward"].items()) / (sum(episodes.values()) or math.nan)
    return Step(number, summary["version"], reward, _floats(flat))


def evaluation_of(evaluation: dict[str, Any], last_step: int) -> Evaluation:
    flat, means = {}, []
    for tasks, score in evaluation["scores"].items():
        means.append(score["mean"] if score["samples"] else score["greedy_mean"] if score["greedy_samples"] else math.nan)
        flat.update({f"heldout_{name}/{tasks}": score.get(name) for name in ("loss", "teacher_kl")})
        if score["samples"]:
            flat[f"heldout/{tasks}"] = score["mean"]
            flat[f"heldout_ci95/{tasks}"] = score["ci95"]
        if score["greedy_samples"]:
            flat[f"heldout_greedy/{tasks}"] = score["greedy_mean"]
        flat.update({f"heldout_pass_at_{k}/{tasks}": share for k, share in score["pass_at"].items()})
        for group, values in _series(score.get("rollout_stats")).items():
            flat.update({f"heldout_{group}/{tasks}/{name}": value for name, value in values.items()})
    phase = evaluation["phase"]
    step = 0 if phase == "start" else last_step if phase == "end" else phase["step"]
    return Evaluation(step, evaluation["version"], sum(means) / max(len(means), 1), _floats(flat))


def _series(stats: dict[str, Any] | None) -> dict[str, dict[Any, float]]:
    if stats is None:
        return {}
    lengths = {"mean_length": stats["completion_length_mean"], "truncated_fraction": stats["truncated_fraction"]}
    return {
        "completions": lengths if stats["completions"] else {},
        "metrics": stats["metrics"],
        "agent_reward": stats["agent_rewards"],
        "turn_reward": dict(enumerate(stats["turn_rewards"], 1)),
    }


def _floats(values: dict[str, Any]) -> dict[str, float]:
    """A number that is not finite arrives as null."""
    return {name: float(value) for name, value in values.items() if value is not None}
