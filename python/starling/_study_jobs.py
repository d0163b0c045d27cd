"""The jobs of a study, each on its own copy of the model. The mesh knows them by these copies' names."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import time
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from typing import Any, Literal

from ._calls import Caller
from ._job import Job, listed_jobs
from ._job_file import model_table
from ._metrics import Evaluation, step_of
from ._node import PATIENCE_S, Node
from ._training import SOLVER_ARGUMENTS, attach, preview, submit

Prune = Callable[[Evaluation], bool]


@dataclasses.dataclass
class Trial:
    """A job of a study. `score` is the reward of its last evaluation, and `margin` half of its 95 % interval.

    `rewards` has the training reward of each step, and `metrics` are those of the last one.
    """

    name: str
    changes: dict[str, Any]
    why: str
    seed: int
    status: Literal["running", "finished", "stopped", "failed"] = "running"
    score: float | None = None
    margin: float = 0.0
    episodes: int = 0
    error: str | None = None
    job: str | None = None
    rewards: list[float] = dataclasses.field(default_factory=list, repr=False)
    metrics: dict[str, float] = dataclasses.field(default_factory=dict, repr=False)
    ends: dict[str, int] = dataclasses.field(default_factory=dict)
    """The number of the last evaluation's episodes with each end."""
    unscored: int = 0
    """The number of its episodes that got no reward."""
    samples: int = dataclasses.field(default=0, repr=False)
    """The number of its scored episodes."""
    limit_rewarded: int = dataclasses.field(default=0, repr=False)
    """The number of those that got `limit_reward`."""
    limit_reward: float | None = dataclasses.field(default=None, repr=False)
    """The reward that the evaluation gave after a limit."""


def compared_scores(trials: Sequence[Trial]) -> list[float]:
    """The scores by which finished trials are compared, as `protocol/src/best.rs` compares versions.

    Every episode without a reward of its own counts as the lowest `limit_reward` of all these trials, so that failing does not pay.
    """
    lowest = min((trial.limit_reward for trial in trials if trial.limit_reward is not None), default=0.0)

    def compared(trial: Trial) -> float:
        score = trial.score or 0.0
        if trial.limit_reward is None:
            return score
        # The ends also count the unscored episodes, and those that the leader stopped waiting for.
        missing = max(0, sum(trial.ends.values()) - trial.samples)
        total = score * trial.samples + trial.limit_rewarded * (lowest - trial.limit_reward) + missing * lowest
        return total / (trial.samples + missing)

    return [compared(trial) for trial in trials]


def _record_score(trial: Trial, evaluation: Evaluation, score: Mapping[str, Any]) -> None:
    trial.ends = evaluation.ends
    trial.unscored = evaluation.unscored
    if not math.isfinite(evaluation.reward):
        return
    trial.score = evaluation.reward
    trial.margin = score["ci95"] or score.get("greedy_ci95") or 0.0
    if stats := score.get("episode_stats"):
        trial.samples = stats["episodes"] - stats["unscored"]
        trial.limit_rewarded = stats["limit_rewarded"]
        trial.limit_reward = score["limit_reward"]


class StudyJobs:
    def __init__(self, prefix: str, settings: Mapping[str, Any]) -> None:
        self._prefix, self._source = prefix, model_table(settings["model"])
        self._node = Node(settings.get("data"), settings.get("node_options", ()))
        # All jobs share it, so reward functions still run one at a time on the main thread.
        self._caller = Caller()

    def model(self, trial: Trial) -> str:
        return f"{self._prefix}-{trial.name}"

    def check(self, settings: Mapping[str, Any], base: Trial) -> None:
        """Raises the error that a submission would, and starts nothing."""
        preview(**{**settings, "model": self.model(base) if base.job else self._source}, rows=0)

    def run(self, trial: Trial, settings: Mapping[str, Any], base: Trial, prune: Prune | None) -> Generator[None, None, None]:
        """Submits the trial's job or finds it again, and runs it to its end. It yields whenever another job may have a turn."""
        if found := self._find(trial):
            job = attach(found, **{key: settings[key] for key in settings.keys() & SOLVER_ARGUMENTS})
        else:
            job = submit({**settings, "model": self._copy(trial, base), "name": self.model(trial), "seed": trial.seed}, "--own-settings")
        seen = 0
        with contextlib.closing(job._run(self._caller)) as steps:
            for step in steps:
                if step is None:
                    yield
                elif prune:
                    for evaluation in job.evaluations[seen:]:
                        seen += 1
                        if evaluation.step < settings["steps"] and prune(evaluation):
                            job.stop()

    def close(self, trial: Trial) -> None:
        """Stops the trial's job if it still runs, and takes its numbers."""
        trial.status = "failed" if trial.error else "stopped"
        if not (job := self._find(trial)):
            return
        job.stop()
        entry, steps = job._entry(), [(record.summary, record.metrics) for record in job._records_from()]
        scores = [score for evaluation in entry["evaluations"] for score in evaluation["scores"].values()]
        trial.job, trial.metrics = job.id, steps[-1][1] if steps else {}
        trial.rewards = [step_of(*step).reward for step in steps]
        trial.episodes = sum(summary["consumed"] for summary, _ in steps) + sum(it["samples"] + it["greedy_samples"] for it in scores)
        if scores:
            _record_score(trial, job.evaluations[-1], scores[-1])
        if entry["end"] == "finished":
            trial.status, trial.error = ("failed", "no held-out episode was scored") if trial.score is None else ("finished", None)

    def keep_only(self, trials: Collection[Trial]) -> None:
        for model in self._models() - {self.model(trial) for trial in trials}:
            self._node.command("model", "drop", "--", model)

    def _models(self) -> set[str]:
        listed = self._node.command("model", "list")["models"]
        return {entry["model"] for entry in listed if entry["model"].startswith(f"{self._prefix}-")}

    def _copy(self, trial: Trial, base: Trial) -> str | dict[str, Any]:
        name = self.model(trial)
        if name in self._models():
            return name
        if trial is base and ("path" in self._source or self._source.get("from") == "embedded"):
            return {**self._source, "name": name}
        source = "@".join(str(self._source[key]) for key in ("name", "version") if key in self._source)
        self._node.command("model", "copy", "--", source if trial is base else self.model(base), name)
        return name

    def _find(self, trial: Trial) -> Job | None:
        name, deadline = self.model(trial), time.monotonic() + PATIENCE_S
        # A node that has just started lists all of a model's jobs only once the model has a leader.
        while time.monotonic() < deadline:
            if all(entry["leader"] for entry in self._node.command("model", "list")["models"] if entry["model"] == name):
                break
            time.sleep(0.2)
        return next((Job(self._node, entry) for entry in listed_jobs(self._node) if entry["name"] == name), None)
