"""Steps and evaluations with flat metrics, under the tags that `starling job export` uses."""

from __future__ import annotations

import collections
import dataclasses
import math
from typing import Any


@dataclasses.dataclass(frozen=True)
class Step:
    """A committed step. `reward` is the mean over its scored episodes, or NaN.

    `number` counts from 1 and goes on across a resume. `version` is the same number, by which `Job.export` takes the step's weights.
    If the step is evaluated, it is yielded once that is complete, and `metrics` has the held-out scores too.
    """

    number: int
    version: int
    reward: float
    metrics: dict[str, float] = dataclasses.field(repr=False)
    ends: dict[str, int] = dataclasses.field(default_factory=dict)
    """The number of episodes with each end."""
    unscored: int = 0
    """The number of episodes that got no reward."""


@dataclasses.dataclass(frozen=True)
class Evaluation:
    """The scores on held-out tasks after `step` steps.

    `reward` is the mean over the task sets. It comes from the sampled episodes, or from the greedy ones if `evaluate.samples` is 0.
    """

    step: int
    version: int
    reward: float
    metrics: dict[str, float] = dataclasses.field(repr=False)
    ends: dict[str, int] = dataclasses.field(default_factory=dict)
    """The number of episodes with each end."""
    unscored: int = 0
    """The number of episodes that got no reward."""


def step_of(summary: dict[str, Any], flat: dict[str, float]) -> Step:
    episodes, means = summary["metrics"]["episodes"], summary["metrics"]["reward"]
    reward = sum(mean * episodes[name] for name, mean in means.items()) / (sum(episodes[name] for name in means) or math.nan)
    ends, unscored = _episode_counts([summary["metrics"]])
    return Step(summary["step"], summary["step"], reward, flat, ends, unscored)


def evaluations_of(job: dict[str, Any]) -> list[Evaluation]:
    return [evaluation_of(scores, flat) for scores, flat in zip(job["evaluations"], job["evaluation_metrics"])]


def evaluation_of(evaluation: dict[str, Any], flat: dict[str, float]) -> Evaluation:
    means = [flat.get(f"heldout/{tasks}", flat.get(f"heldout_greedy/{tasks}", math.nan)) for tasks in evaluation["scores"]]
    ends, unscored = _episode_counts(list(evaluation["scores"].values()))
    return Evaluation(evaluation["step"], evaluation["step"], sum(means) / max(len(means), 1), flat, ends, unscored)


def _episode_counts(records: list[dict[str, Any]]) -> tuple[dict[str, int], int]:
    """The ends and the unscored episodes of all records together."""
    ends: collections.Counter[str] = collections.Counter()
    unscored = 0
    for record in records:
        if stats := record.get("episode_stats"):
            ends.update(stats["ends"])
            unscored += stats["unscored"]
    return dict(ends), unscored


def with_ends(score: str, ends: dict[str, int], unscored: int) -> str:
    """Adds to a score how its episodes ended, unless all of them finished and were scored."""
    remarks = []
    if ends.keys() - {"done"}:
        remarks.append("ends: " + ", ".join(f"{count} {end}" for end, count in ends.items()))
    # Overlong prompts are unscored too, and are already among the ends.
    others = unscored - ends.get("prompt_too_long", 0)
    if others > 0:
        remarks.append(f"{others} unscored")
    return f"{score} ({'; '.join(remarks)})" if remarks else score
