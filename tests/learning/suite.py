"""How many steps the defaults need to reach a reward, at given batch sizes, staleness and ranks. `starling` must be in PATH.

A leader uses no more staleness than pays, so this script brings the tasks itself. It samples each batch some versions
before its step, and ends the episodes only when that step is due. It exits with 1 if a row misses its target.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import math
import multiprocessing
import statistics
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[2] / "python"))

from starling import Episode  # noqa: E402
from starling._node import Node  # noqa: E402

from interpolation import crossing  # noqa: E402
from problems import BabyAI, Calculator, Digits, Intents, Problem, Sums, Task  # noqa: E402

GROUP_SIZE = 8
GOAL = 0.75
MODEL = "learner"


@dataclasses.dataclass(frozen=True)
class Row:
    problem: str
    batch: int
    staleness: int
    rank: int
    steps: int = 60
    seeds: int = 3
    steps_to_goal: float | None = None
    """The target for the mean number of steps to a score of `GOAL`. A row without other targets ends there."""
    final: float | None = None
    """The target for the mean score after the last step."""
    fall: float = math.inf
    """The most that a run's score may lie below its best so far."""
    trainer: dict[str, Any] = dataclasses.field(default_factory=dict)
    """Further settings of the trainer."""


FASTER = {"learning_rate": 2e-4, "schedule": {"shape": "linear"}, "dtype": "bf16"}
ROWS = {
    "sums-1x": Row("sums", 1, 1, 16, steps_to_goal=38),
    "sums-2x": Row("sums", 2, 4, 4, steps_to_goal=24),
    "sums-4x": Row("sums", 4, 4, 4, steps_to_goal=16, final=0.82, fall=0.03),
    "sums-4x-rank-16": Row("sums", 4, 4, 16, steps_to_goal=16, final=0.82, fall=0.03),
    "digits-1x": Row("digits", 1, 1, 16, steps_to_goal=22),
    "digits-1x-stale": Row("digits", 1, 4, 16, steps_to_goal=22),
    "digits-2x": Row("digits", 2, 4, 4, steps_to_goal=22),
    "digits-4x": Row("digits", 4, 4, 4, steps_to_goal=17),
    "calculator": Row("calculator", 1, 4, 8, steps=30, final=0.75),
    "banking": Row("banking", 1, 0, 16, steps=32, final=0.65, fall=0.05),
    "banking-stale": Row("banking", 1, 4, 16, steps=32, final=0.65, fall=0.05),
    "babyai": Row("BabyAI-GoToObjS6-v1", 2, 4, 8, steps=40, seeds=1, final=0.9, trainer={"dtype": "bf16"}),
    "babyai-local": Row("BabyAI-GoToLocalS6N2-v0", 2, 0, 32, steps=20, seeds=1, final=0.75, trainer=FASTER),
}


@dataclasses.dataclass
class Curve:
    scores: dict[int, float]
    metrics: list[dict[str, Any]]

    def largest_fall(self) -> float:
        scores = list(self.scores.values())
        return max(max(scores[: index + 1]) - score for index, score in enumerate(scores))


def problem_of(row: Row, options: argparse.Namespace) -> Problem:
    makers: dict[str, Callable[[], Problem]] = {
        "sums": Sums,
        "calculator": Calculator,
        "digits": Digits,
        "banking": lambda: Intents(options.banking77),
    }
    return makers[row.problem]() if row.problem in makers else BabyAI(row.problem)


def submit(node: Node, row: Row, problem: Problem, seed: int, options: argparse.Namespace) -> None:
    trainer = {**row.trainer, **options.set.get("trainer", {})}
    job = {
        "name": "suite",
        "model": {"name": MODEL, "from": "embedded"} if problem.is_embedded else {"name": MODEL, "path": str(options.model)},
        "tasks": "callers",
        "seed": seed,
        "steps": row.steps,
        "groups_per_step": row.batch * problem.groups,
        "group_size": GROUP_SIZE,
        "staleness_max": row.staleness,
        **problem.keys,
        **options.set,
        "trainer": {**trainer, "lora": {"rank": row.rank, **trainer.get("lora", {})}},
    }
    (node.data / "job.json").write_text(json.dumps(job))
    node.command("job", "submit", str(node.data / "job.json"))


def train(node: Node, row: Row, problem: Problem, seed: int, pool: ThreadPoolExecutor) -> Curve:
    groups = row.batch * problem.groups
    tasks = list(enumerate(problem.tasks(seed, row.steps * groups)))
    base_url = json.loads((node.data / "node.json").read_text())["http"] + "/v1"

    def sample(numbered: tuple[int, Task]) -> tuple[dict[str, Any], dict[str, Any]]:
        lease = node.insist("/v1/episodes", {"model": MODEL, "brings_task": True})
        result = problem.play(Episode(numbered[1], base_url, lease["api_key"], MODEL))
        return lease, {"reward": result.reward or 0.0, "task_id": str(numbered[0])}

    def end(episode: tuple[dict[str, Any], dict[str, Any]]) -> None:
        lease, result = episode
        node.insist(f"/v1/episodes/{lease['episode']}/end", result, lease["api_key"])

    def score() -> float:
        return problem.score(node, pool, lambda task: Episode(task, base_url, "none", MODEL, purpose="eval"))

    def wait_for(version: int) -> None:
        while not any(it["version"] == version for it in node.request("/starling/v1/status")["serving"] if it["model"] == MODEL):
            time.sleep(0.05)

    wait_for(0)
    scores = {0: score()}
    batches: deque[list[tuple[dict[str, Any], dict[str, Any]]]] = deque()
    for step in range(1, row.steps + 1):
        while tasks and len(batches) <= row.staleness:
            batch, tasks = tasks[:groups], tasks[groups:]
            batches.append(list(pool.map(sample, [task for task in batch for _ in range(GROUP_SIZE)])))
        list(pool.map(end, batches.popleft()))
        wait_for(step)
        if step % problem.score_every == 0 or step == row.steps:
            scores[step] = score()
            if row.final is None and scores[step] >= GOAL:
                break
    metrics = [step["metrics"] for step in node.request(f"/starling/v1/steps/{MODEL}")["steps"]]
    lags = [it["staleness_max"] for it in metrics]
    assert lags == [min(step, row.staleness) for step in range(len(lags))], lags
    return Curve(scores, metrics)


def run(name: str, seed: int, options: argparse.Namespace) -> Curve:
    row = ROWS[name]
    problem = problem_of(row, options)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as data, ThreadPoolExecutor(32) as pool:
        node = Node(data, ["--threads", "1", "--device", "cpu", "--no-port-mapping"])
        submit(node, row, problem, seed, options)
        curve = train(node, row, problem, seed, pool)
    print(f"{name}, seed {seed}:", *(f"{score:.2f}" for score in curve.scores.values()), flush=True)
    if options.out:
        options.out.mkdir(parents=True, exist_ok=True)
        (options.out / f"{name}-{seed}.json").write_text(json.dumps(dataclasses.asdict(curve)))
    return curve


def report(name: str, curves: list[Curve]) -> bool:
    """Prints a row's figures, and returns whether it meets its targets."""
    row, figures = ROWS[name], []
    if row.steps_to_goal is not None:
        steps = statistics.mean(crossing(curve.scores, GOAL) for curve in curves)
        figures.append((f"{steps:.1f} steps to {GOAL} (target {row.steps_to_goal})", steps <= row.steps_to_goal))
    if row.final is not None:
        final = statistics.mean(curve.scores[row.steps] for curve in curves)
        figures.append((f"{final:.3f} at the end (target {row.final})", final >= row.final))
    if row.fall < math.inf:
        fall = max(curve.largest_fall() for curve in curves)
        figures.append((f"largest fall {fall:.3f} (target {row.fall})", fall <= row.fall))
    print(f"{name}:", "; ".join(text + ("" if is_met else " MISSED") for text, is_met in figures), flush=True)
    return all(is_met for _, is_met in figures)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="*", help=f"some of {', '.join(ROWS)}; by default all")
    parser.add_argument("--model", type=lambda path: Path(path).resolve(), required=True, help="the directory of SmolLM2-135M-Instruct")
    parser.add_argument("--banking77", type=Path, help="the directory with train.csv and test.csv")
    parser.add_argument("--set", type=json.loads, default={}, help="further keys of every job as JSON, to compare with the defaults")
    parser.add_argument("--seeds", type=int, nargs="+", help="in place of each row's own")
    parser.add_argument("--parallel", type=int, default=2, help="runs at a time, each on one core")
    parser.add_argument("--out", type=Path, help="a directory for each run's scores and step metrics")
    options = parser.parse_args()
    names = options.rows or list(ROWS)
    if unknown := set(names) - set(ROWS):
        parser.error(f"rows: expected some of {', '.join(ROWS)}, got {', '.join(sorted(unknown))}")
    if options.banking77 is None and any(ROWS[name].problem == "banking" for name in names):
        parser.error("--banking77: expected the data set's directory for the rows of BANKING77, got none")
    # A process's node ends with the process.
    with multiprocessing.Pool(options.parallel, maxtasksperchild=1) as runs:
        seeds = {name: options.seeds or range(1, ROWS[name].seeds + 1) for name in names}
        curves = {name: [runs.apply_async(run, (name, seed, options)) for seed in seeds[name]] for name in names}
        are_met = [report(name, [curve.get() for curve in of_row]) for name, of_row in curves.items()]
    sys.exit(0 if all(are_met) else 1)


if __name__ == "__main__":
    main()
