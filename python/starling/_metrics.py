"""Steps and evaluations with flat metrics, under the tags that `starling job export` uses."""

from __future__ import annotations

import dataclasses
import math
from typing import Any


@dataclasses.dataclass(frozen=True)
class Step:
    """A committed step. `number` counts from 1 in its job, and `reward` is the mean over its scored episodes, or NaN without any."""

    number: int
    version: int
    reward: float
    metrics: dict[str, float] = dataclasses.field(repr=False)


@dataclasses.dataclass(frozen=True)
class Evaluation:
    """The scores on held-out tasks after `step` steps.

    `reward` is the mean over the task sets. It comes from the sampled episodes, or from the greedy ones if `evaluate.samples` is 0.
    """

    step: int
    version: int
    reward: float
    metrics: dict[str, float] = dataclasses.field(repr=False)


def step_of(number: int, summary: dict[str, Any], flat: dict[str, float]) -> Step:
    episodes, means = summary["metrics"]["episodes"], summary["metrics"]["reward"]
    reward = sum(mean * episodes[name] for name, mean in means.items()) / (sum(episodes[name] for name in means) or math.nan)
    return Step(number, summary["version"], reward, flat)


def evaluation_of(evaluation: dict[str, Any], flat: dict[str, float], last_step: int) -> Evaluation:
    means = [flat.get(f"heldout/{tasks}", flat.get(f"heldout_greedy/{tasks}", math.nan)) for tasks in evaluation["scores"]]
    phase = evaluation["phase"]
    step = 0 if phase == "start" else last_step if phase == "end" else phase["step"]
    return Evaluation(step, evaluation["version"], sum(means) / max(len(means), 1), flat)
