"""Scores policies that read nothing, and take a command that the grammar allows: tasks.py --seed 1 --count 16 | blind.py"""

import json
import random
import statistics
import sys
from typing import Any

import textworld
from agent import SEEN, adventure, turns_max

REPEATS = 50


def mean_reward(task: dict[str, Any], avoided: tuple[str, ...]) -> float:
    game = textworld.start(adventure(task), SEEN)
    rng = random.Random(task["seed"])
    total = 0.0
    for _ in range(REPEATS):
        state = game.reset()
        for _ in range(turns_max(task)):
            commands = state["admissible_commands"]
            preferred = [command for command in commands if not command.startswith(avoided)]
            state, score, done = game.step(rng.choice(preferred or commands))
            if done:
                break
        total += score / state["max_score"]
    game.close()
    return total / REPEATS


tasks = [json.loads(line) for line in sys.stdin]
for name, avoided in [("random commands", ()), ("random commands that change the world", ("look", "examine", "inventory"))]:
    print(f"{len(tasks)} tasks: {name} {statistics.mean(mean_reward(task, avoided) for task in tasks):.2f}")
