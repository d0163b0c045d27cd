"""What the learning suite trains on. Each problem draws tasks, plays an episode, and scores a model on held-out tasks."""

from __future__ import annotations

import dataclasses
import itertools
import json
import math
import random
import re
import statistics
import sys
import urllib.request
from collections.abc import Callable
from concurrent.futures import Executor
from pathlib import Path
from typing import Any

from starling import Episode, Result
from starling._node import Node

from banking import INTENTS, Banking

REPOSITORY = Path(__file__).parents[2]
Task = dict[str, Any]


class Problem:
    is_embedded = False
    groups = 4
    """The groups of a batch of the usual size."""
    score_every = 2
    keys: dict[str, Any]
    """The job's settings that belong to the problem."""
    train: list[Task]
    heldout: list[Task]

    def tasks(self, seed: int, count: int) -> list[Task]:
        draw = random.Random(seed)
        epochs = (draw.sample(self.train, len(self.train)) for _ in itertools.count())
        return list(itertools.islice(itertools.chain.from_iterable(epochs), count))

    def play(self, episode: Episode) -> Result:
        raise NotImplementedError

    def score(self, node: Node, pool: Executor, unrecorded: Callable[[Task], Episode]) -> float:
        """`unrecorded` makes an episode whose calls do not train."""
        return statistics.mean(pool.map(lambda task: self.score_task(node, unrecorded(task)), self.heldout))

    def score_task(self, node: Node, episode: Episode) -> float:
        rewards = self.play(episode).reward
        return sum(rewards) if isinstance(rewards, list) else rewards or 0.0


def probability(node: Node, model: str, text: str, tokens: int) -> float:
    """The probability of the last tokens of `text`, which is the expected reward without the noise of sampling."""
    response = node.insist("/v1/completions", {"model": model, "prompt": text, "max_tokens": 0, "echo": True, "logprobs": 0})
    return math.exp(sum(response["choices"][0]["logprobs"]["token_logprobs"][-tokens:]))


def arithmetic(name: str, split: str) -> list[Task]:
    rows = map(json.loads, (REPOSITORY / "tasks" / name / f"{split}.jsonl").read_text().splitlines())
    return [{"question": row["expression"].replace(" ", ""), "answer": row["answer"]} for row in rows]


class Sums(Problem):
    is_embedded, groups, score_every = True, 16, 1
    keys = {"sampling": {"max_tokens": 6}}

    def __init__(self) -> None:
        self.train, self.heldout = arithmetic("sums", "train"), arithmetic("sums", "heldout")

    def play(self, episode: Episode) -> Result:
        return Result(float(episode.chat([{"role": "user", "content": episode.task["question"]}])["content"] == episode.task["answer"]))

    def score_task(self, node: Node, episode: Episode) -> float:
        question, answer = episode.task["question"], episode.task["answer"]
        return probability(node, episode.model, f"<|user|>{question}<|end|><|assistant|>{answer}<|end|>", len(answer) + 1)


def calc(x: str) -> int:
    """Computes one operation.

    Args:
        x: Two integers with an operator between them.
    """
    match = re.fullmatch(r"(-?\d{1,18})([-+*])(-?\d{1,18})", x)
    if match is None:
        raise ValueError(x)
    a, b = int(match[1]), int(match[3])
    return {"+": a + b, "-": a - b, "*": a * b}[match[2]]


class Calculator(Problem):
    """Two tool calls and an answer, which are about 50 sampled tokens."""

    is_embedded, groups, score_every = True, 16, 10
    keys = {"sampling": {"max_tokens": 24}}

    def __init__(self) -> None:
        self.train, self.heldout = arithmetic("calculator", "train"), 2 * arithmetic("calculator", "heldout")

    def play(self, episode: Episode) -> Result:
        run = episode.use_tools([{"role": "user", "content": episode.task["question"]}], [calc], max_tool_calling_iterations=3)
        return Result(float(run.answer == episode.task["answer"]))


class Digits(Problem):
    """One token, which must be the largest of four digits."""

    keys = {"sampling": {"max_tokens": 1}}

    def __init__(self) -> None:
        quadruples = random.Random(0).sample(list(itertools.permutations("0123456789", 4)), 5040)
        rows = [{"prompt": f"Find the largest digit below.\nmax({','.join(it)})=", "answer": max(it)} for it in quadruples]
        self.heldout, self.train = rows[:48], rows[48:]

    def play(self, episode: Episode) -> Result:
        body = json.dumps({"model": episode.model, "prompt": episode.task["prompt"]}).encode()
        headers = {"Authorization": f"Bearer {episode.api_key}", "Content-Type": "application/json"}
        with urllib.request.urlopen(urllib.request.Request(f"{episode.base_url}/completions", body, headers)) as response:
            return Result(float(json.load(response)["choices"][0]["text"] == episode.task["answer"]))

    def score_task(self, node: Node, episode: Episode) -> float:
        return probability(node, episode.model, episode.task["prompt"] + episode.task["answer"], 1)


class Intents(Problem):
    """BANKING77, scored by the accuracy of greedy answers."""

    score_every = 8
    keys = {"sampling": {"max_tokens": 6}}

    def __init__(self, folder: Path) -> None:
        self._banking = Banking(folder)
        self.heldout = self._banking.heldout

    def tasks(self, seed: int, count: int) -> list[Task]:
        return random.Random(seed).sample(self._banking.tasks(seed, count + len(INTENTS) - 1), count)

    def play(self, episode: Episode, **fields: Any) -> Result:
        return Result(float(episode.chat(episode.task["prompt"], **fields)["content"] == episode.task["answer"]))

    def score_task(self, node: Node, episode: Episode) -> float:
        # Outside an episode of the job, its limit on tokens does not apply.
        return float(self.play(episode, temperature=0, **self.keys["sampling"]).reward == 1)


class BabyAI(Problem):
    """The recipe's environment, scored by the share of solved rooms. It needs minigrid."""

    # An evaluation in between could keep the waiting episodes idle for so long that the node ends them.
    score_every = 40

    def __init__(self, level: str, groups: int = 4) -> None:
        sys.path.append(str(REPOSITORY / "examples/python"))
        import babyai

        self._room, self.keys, self.groups = babyai.Room, babyai.LIMITS, groups
        rooms = [{"level": level, "seed": seed} for seed in range(10_000)]
        self.heldout, self.train = rooms[:200], rooms[200:]

    def play(self, episode: Episode) -> Result:
        room = self._room()
        if episode.purpose == "eval":
            limit_turns(room, self.keys["episode"]["max_turns"])
        return dataclasses.replace(episode, environment_seed=episode.task["seed"]).play(room)


def limit_turns(room: Any, turns_max: int) -> None:
    """Outside an episode of the job, the node counts no turns."""
    step, turns = room.step, itertools.count(1)

    def limited(action: str) -> tuple[str, float, bool, bool, dict[str, Any]]:
        observation, reward, terminated, truncated, info = step(action)
        return observation, reward, terminated, truncated or next(turns) == turns_max, info

    room.step = limited
