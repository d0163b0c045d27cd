"""Reading a learning curve."""

import math
from collections.abc import Mapping
from typing import Any


def crossing(scores: Mapping[Any, float], goal: float) -> float:
    """The step or the time at which the scores first reach `goal`, interpolated between two of them."""
    points = list(scores.items())
    assert points and points[0][1] < goal, f"expected a curve that begins below {goal}, got {scores}"
    for (at, score), (next_at, next_score) in zip(points, points[1:]):
        if next_score >= goal:
            return at + (next_at - at) * (goal - score) / (next_score - score)
    return math.inf
