"""Scores every fixed sequence of moves: tasks.py --part heldout | blind.py"""

import itertools
import json
import statistics
import sys
from collections.abc import Sequence

from agent import Lake


def reward(lake: Lake, moves: Sequence[str]) -> float:
    lake.game.reset()
    for move in moves:
        _, earned, terminated, _, _ = lake.step(move)
        if terminated:
            return earned
    return 0.0


tasks = [json.loads(line) for line in sys.stdin]
lakes = [Lake() for _ in tasks]
for lake, task in zip(lakes, tasks):
    lake.reset(seed=0, options=task)
sequences = itertools.product(Lake.actions, repeat=tasks[0]["moves"])
scores = [statistics.mean(reward(lake, moves) for lake in lakes) for moves in sequences]
print(f"{len(tasks)} tasks: random moves {statistics.mean(scores):.2f}, the best fixed sequence {max(scores):.2f}")
