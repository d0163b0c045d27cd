"""The two ways to a job: submitting a new one, and attaching to one of the mesh."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ._errors import EpisodeError, Error, notify
from ._job import Agent, Job, how_to_go_on, listed_jobs
from ._job_file import Model, Source, TaskSet, model_table, write
from ._metrics import Evaluation, Step
from ._node import Node
from ._rewards import RewardFunction, Rewards

__all__ = ["EpisodeError", "Error", "Evaluation", "Job", "Step", "TaskSet", "attach", "train"]

# A node that has just started needs a moment to hear of the mesh's jobs.
_JOB_KNOWN_WITHIN_S = 10


def train(
    *,
    model: Model,
    tasks: Source | Sequence[TaskSet],
    steps: int,
    heldout: Source | None = None,
    reward: RewardFunction | Sequence[RewardFunction] | None = None,
    reward_weights: Sequence[float] | None = None,
    agent: Agent | None = None,
    concurrency: int = 32,
    data: str | os.PathLike[str] | None = None,
    node_options: Sequence[str] = (),
    **keys: Any,
) -> Job:
    """Submits a job and returns it. Its episodes run in this process while you iterate over it or call its `wait`.

    Args:
        model: A Hugging Face directory, a GGUF file, the name of a model of the mesh, or a job file's `model` as a dict.
        tasks: Rows as dicts, a source that a job file accepts, or a list of `TaskSet`.
        steps: The number of training steps; 0 only evaluates.
        heldout: Tasks that are evaluated before the first and after the last step, unless `evaluate` says otherwise.
        reward: One or several reward functions as TRL calls them, for tasks with a column `prompt`.
        reward_weights: The weight of each reward function.
        agent: In place of `reward`, a function or coroutine function that takes an `Episode` and returns its reward.
        concurrency: The most episodes that run at once.
        data: The node's data directory. The default is `STARLING_DATA`, or else `~/.starling`.
        node_options: Options of `starling node run`, used if no node runs on `data`.
        keys: Other keys of a job file, with dicts for its tables.
    """
    solver = _solver(reward, reward_weights, agent, concurrency)
    if solver is None:
        raise TypeError("expected `reward` or `agent`, got neither")
    table = model_table(model)
    with tempfile.TemporaryDirectory(prefix="starling-") as folder:
        keys = {"name": table.get("name"), "steps": steps, "model": table, **keys}
        file = write(Path(folder), _task_sets(tasks, heldout), keys, needs_prompt=reward is not None)
        node = Node(data, node_options)
        # The new job would be queued behind one whose episodes nobody may be running, as after a Ctrl-C.
        for job in listed_jobs(node):
            if job["model"] == table.get("name") and job["end"] is None:
                raise Error(f"model: job {job['name']} on {job['model']} is not over. {how_to_go_on(node, job['job'])}")
        report = node.command("job", "submit", str(file))
    for warning in report.get("warnings", ()):
        notify(warning)
    if "path" in table and not report["created"]:
        notify(f"the mesh already has {report['model']}, so the job continues from its weights there")
    return Job(node, report["job"], solver, concurrency)


def attach(
    job: str | Job,
    *,
    reward: RewardFunction | Sequence[RewardFunction] | None = None,
    reward_weights: Sequence[float] | None = None,
    agent: Agent | None = None,
    concurrency: int = 32,
    data: str | os.PathLike[str] | None = None,
    node_options: Sequence[str] = (),
) -> Job:
    """Returns the newest job with this name, id or id prefix. The other arguments are those of `train`.

    Without `reward` or `agent`, iterating only watches the episodes of other clients.
    """
    solver = _solver(reward, reward_weights, agent, concurrency)
    if isinstance(job, Job):
        data, job = data or job._node.data, job.id
    node = Node(data, node_options)
    deadline = time.monotonic() + _JOB_KNOWN_WITHIN_S
    while True:
        jobs = listed_jobs(node)
        named = [entry for entry in jobs if entry["name"] == job]
        found = named[-1:] or [entry for entry in jobs if entry["job"].startswith(job)]
        if len(found) == 1:
            return Job(node, found[0]["job"], solver, concurrency)
        if found or time.monotonic() > deadline:
            known = ", ".join(f"{entry['name']} ({entry['job'][:8]})" for entry in jobs[-10:]) or "none"
            raise Error(f"job: expected the name or id of one job on {node.data}, got {job!r}; the newest jobs are: {known}")
        time.sleep(0.2)


def _solver(
    reward: RewardFunction | Sequence[RewardFunction] | None, weights: Sequence[float] | None, agent: Agent | None, concurrency: int
) -> Rewards | Agent | None:
    if concurrency < 1:
        raise ValueError(f"concurrency: expected at least 1, got {concurrency}")
    if agent is None:
        return None if reward is None else Rewards(reward, weights)
    if reward is not None or weights is not None:
        raise TypeError("expected either `agent` or `reward` with its weights, got both")
    if not callable(agent):
        raise TypeError(f"agent: expected a function that takes an episode, got {agent!r:.80}")
    return agent


def _task_sets(tasks: Any, heldout: Source | None) -> list[TaskSet]:
    if not (isinstance(tasks, (list, tuple)) and tasks and all(isinstance(item, TaskSet) for item in tasks)):
        return [TaskSet("tasks", tasks, heldout)]
    if heldout is not None:
        raise TypeError("heldout: expected it in each TaskSet, got it beside them")
    return list(tasks)
