"""Scores every fixed sequence of moves in the Tower of Hanoi with two disks: tasks.py disks=2 --seed 1 | blind.py"""

import itertools
import json
import statistics
import sys
from collections.abc import Sequence
from typing import Any

from hanoi import SPARE_MOVES, Hanoi, Move

# Two disks need at most three moves.
TURNS_MAX = 3 + SPARE_MOVES


def reward(game: Hanoi, task: dict[str, Any], moves: Sequence[Move]) -> float:
    game.reset(**task["reset"])
    total = 0.0
    for move in moves:
        position = game.step(move)
        total += position.reward
        if position.done:
            break
    return total


tasks = [json.loads(line) for line in sys.stdin]
game = Hanoi()
moves = [Move(source=source, target=target) for source, target in itertools.permutations("ABC", 2)]
scores = [statistics.fmean(reward(game, task, sequence) for task in tasks) for sequence in itertools.product(moves, repeat=TURNS_MAX)]
print(f"{len(tasks)} tasks: random moves {statistics.mean(scores):.2f}, the best fixed sequence {max(scores):.2f}")
