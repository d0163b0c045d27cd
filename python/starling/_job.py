"""A job of the mesh, as the process that runs its episodes sees it."""

from __future__ import annotations

import contextlib
import datetime
import functools
import os
import time
import urllib.parse
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any, Literal

from ._calls import Caller
from ._episode_rows import episode_rows
from ._episodes import Episodes
from ._errors import Error, Notices, notify
from ._exports import export_over
from ._failures import FailurePolicy
from ._job_file import MeshName
from ._loop import function_arguments
from ._metrics import Evaluation, Step, evaluations_of
from ._node import PATIENCE_S, Node, Refused
from ._ownership import Ownership
from ._progress import Progress
from ._rewards import Rewards
from ._solver import Solver
from ._steps import StepReader, StepRecord, records_of, steps_route

_LOOK_EVERY_S = 0.2
# Shorter waits are a part of every election.
_WAIT_TOLD_AFTER_S = 4
# A server that catches up may not know the job yet. After this time the job is gone, for example with its model.
_UNLISTED_MAX_S = 120
# A node that has just started needs a moment to hear of the mesh's jobs.
_JOB_KNOWN_WITHIN_S = 10


class Job:
    """Iterating over a job runs its episodes and yields its steps. A job includes its resumes, and keeps its results until deleted."""

    id: str
    """The id by which `attach`, `resume` and the command line find the job."""
    name: str
    """The job's display name."""
    model: str
    """The model's name in the mesh. As the `model` of another job, it means the weights that this model serves."""
    submitted: datetime.datetime
    """When the job was first submitted."""

    def __init__(self, node: Node, entry: dict[str, Any], solver: Solver | None = None, policy: FailurePolicy | None = None) -> None:
        self.id, self.name, self.model = entry["job"], entry["name"], MeshName(entry["model"])
        self.submitted = datetime.datetime.fromtimestamp(entry["submitted"] / 1000).astimezone()
        self._policy = policy or FailurePolicy()
        self._node, self._solver = node, solver
        if isinstance(solver, Rewards):
            solver.expect_steps_of((entry.get("groups_per_step") or 0) * (entry["group_size"] or 0))
        self._steps = StepReader(skipped=entry["first_step"])
        self._number = self._steps.skipped
        self._is_stopped = False
        self._submission: str = entry["submissions"][-1]
        self._ownership = Ownership(node.data, self._submission)
        self._warm_start_id: str | None = entry["warm_start"]

    @functools.cached_property
    def warm_start(self) -> Job | None:
        """The supervised job that runs first, if there is one."""
        return None if self._warm_start_id is None else Job(self._node, entry_named(self._node, self._warm_start_id, self.model))

    @property
    def state(self) -> Literal["running", "finished", "stopped", "failed"]:
        """A job that waits for its model counts as running."""
        entry = self._entry(evaluations=False)
        return "failed" if entry["failure"] else entry["end"] or "running"

    @property
    def steps(self) -> int:
        """The number of its newest step."""
        return int(self._entry(evaluations=False)["steps"])

    @property
    def size_bytes(self) -> int:
        """The length of the weights and task sets that `delete` frees."""
        return int(entry_named(self._node, self.id)["size_bytes"])

    def __repr__(self) -> str:
        return f"Job(id={self.id!r}, name={self.name!r}, model={self.model!r}, submitted={self.submitted:%Y-%m-%d %H:%M})"

    def __iter__(self) -> Iterator[Step]:
        """Yields the steps that this object has not yielded yet. Leaving the loop pauses this process's episodes, not the job."""
        with contextlib.closing(self._run(Caller())) as steps:
            yield from (step for step in steps if step is not None)

    def _run(self, caller: Caller) -> Generator[Step | None, None, None]:
        """Also yields None after each wait, so that one thread can take turns between jobs that share `caller`."""
        episodes, progress, solver = None, None, self._solver
        entry = self._entry(evaluations=False)
        try:
            if solver is not None:
                self._ownership.take()
            if entry["steps"] == 0 and self.warm_start is not None and self.warm_start.state == "running":
                notify(f"job {self.name} begins after its warm start, whose steps `job.warm_start` yields")
                self.warm_start.wait()
            if entry["end"] is None or entry["steps"] > self._number:
                progress = Progress(self._node, entry, self._number, () if solver is None else solver.examples)
            while True:
                if solver is not None and entry["submissions"][-1] != self._submission:
                    # The resume may have other functions, and has its own object.
                    entry = {**entry, "end": "stopped"}
                if isinstance(solver, Rewards):
                    solver.state.global_step, solver.state.max_steps = entry["steps"], entry["of"]
                if episodes is None and solver is not None and entry["end"] is None:
                    episodes = Episodes(self._node, entry, solver, caller, self._policy)
                # A step's metrics include its held-out scores, so it waits for them.
                newest = entry["steps"] - entry["awaits_evaluation"]
                is_read = newest == self._number if entry["awaits_evaluation"] else entry["version"] == self._steps.version
                if newest > self._steps.skipped and not is_read:
                    for step, _ in self._steps.read(self._records_from, newest):
                        self._number = step.number
                        yield step
                if entry.get("failure"):
                    raise Error(f"job {self.name} has failed, because {entry['failure']}")
                if episodes is not None and episodes.failure is not None:
                    raise episodes.failure
                if entry["end"] is not None:
                    # Its idle environments may hold sessions that the next job needs.
                    self._solver = None
                    return
                caller.serve(_LOOK_EVERY_S)
                yield None
                entry = self._entry(evaluations=False, pause=caller.serve)
        finally:
            try:
                if episodes is not None:
                    episodes.close()
            finally:
                self._ownership.release()
                if progress is not None:
                    progress.close(entry["end"] is not None)
            if any(self.retries.values()):
                notify("failures so far: {error} with an error, and {timeout} with a timeout".format(**self.retries))
            if entry["end"] is None and not self._is_stopped:
                notify(f"job {self.name} is not over. {how_to_go_on(self._node, entry)}")

    def wait(self) -> Job:
        """Runs episodes until the job is over."""
        for _ in self:
            pass
        return self

    def stop(self) -> None:
        """Ends the job, with its warm start. Their steps stay committed, and `resume` goes on from them."""
        if self.state == "running":
            self._node.command("job", "stop", self.id)
        self._is_stopped = True

    def delete(self) -> None:
        """Deletes a job that is over, with its weights, pins, task sets, episodes and evaluations. What its model serves stays."""
        seconds = self._node.command("job", "delete", self.id)["freed_within_s"]
        notify(f"job {self.name} is deleted. Running nodes free its disk space within {seconds} s.")

    @property
    def retries(self) -> dict[str, int]:
        """How often this object has gone on after an `"error"` of an episode or a group, and after a `"timeout"`."""
        return dict(self._policy.retries)

    @property
    def evaluations(self) -> list[Evaluation]:
        """The evaluations that have finished, the oldest first."""
        return evaluations_of(self._entry())

    @property
    def best(self) -> Evaluation | None:
        """The best of the evaluations, whose weights are kept."""
        entry = self._entry()
        return next((evaluation for evaluation in reversed(evaluations_of(entry)) if evaluation.step == entry["best_step"]), None)

    def episodes(
        self,
        *,
        step: int | None = None,
        evaluation: bool | None = None,
        min_reward: float | None = None,
        max_reward: float | None = None,
        end: str | None = None,
        text: str | None = None,
    ) -> list[dict[str, Any]]:
        """Returns a row for each stored episode that meets all given conditions, ready for `pandas.DataFrame`.

        A row has [the columns of an export](../training/reading-episodes.md#export), with `task.NAME` for each column of the task
        and `metrics.NAME` for each metric. `text` is looked for in the messages and the agent's output, in any letter case.
        """
        bounds = {name: None if it is None else float(it) for name, it in {"min_reward": min_reward, "max_reward": max_reward}.items()}
        conditions = {"step": None if step is None else int(step), "evaluation": evaluation, "end": end, "text": text, **bounds}
        return episode_rows(self._node, self.id, conditions)

    def export(
        self,
        folder: str | os.PathLike[str],
        *,
        version: int | str | None = None,
        adapter: bool = False,
        dtype: str | None = None,
        base: bool = True,
        format: str | None = None,
        thank_volunteers: bool = False,
    ) -> Path:
        """Writes weights for transformers, or with `adapter` LoRA adapters for PEFT. `format="gguf"` writes either for llama.cpp.

        `version` is a step's number, `"best"`, `"peak"` or a pin's name. The default is the job's newest step.
        `folder` must be new, empty, or an unchanged export of a step that its job still keeps, which is then replaced.
        An adapter's base model is written beside it, unless the Hub has that model or you pass `base=False`.
        With `thank_volunteers`, the model card lists the volunteers that have a name.
        """
        options = [*(["--adapter"] if adapter else []), *(["--dtype", dtype] if dtype else []), *(["--format", format] if format else [])]
        options += ["--no-base"] if adapter and not base else []
        options += ["--thank-volunteers"] if thank_volunteers else []
        path = Path(folder).expanduser().absolute()
        export_over(path, self._node, self.id, [*options, "--", self._versioned(version)])
        return path

    def pin(self, name: str, version: int | str | None = None) -> None:
        """Keeps a version under `name`, however many steps follow. `version` is as for `export`."""
        self._node.command("checkpoint", "pin", "--", self._versioned(version), name)

    def _versioned(self, version: int | str | None) -> str:
        entry = self._entry(evaluations=False)
        if version is None and entry["steps"] == entry["first_step"]:
            raise Error(f"job {self.name} has no step to export: iterate over it, or call `wait()`")
        return self.id if version is None else f"{self.id}@{version}"

    def _records_from(self, version: int = 0) -> list[StepRecord]:
        while True:
            try:
                return records_of(self._node.insist(steps_route(self.model, self.id, version)))
            except Refused as error:
                if error.status != 503:
                    raise
                notify(f"job {self.id[:8]} waits for its steps: {error}")
                # This raises if there is nothing to wait for.
                self._entry(evaluations=False)

    def _entry(self, evaluations: bool = True, pause: Callable[[float], None] = time.sleep) -> dict[str, Any]:
        """Waits for as long as the node or the model's servers are away, since a machine may be off for a night."""
        notices = Notices()
        begun = explained = time.monotonic()
        while True:
            try:
                recent = self._node.request(f"/starling/v1/jobs?progress_of={self.model}", timeout_s=PATIENCE_S)["jobs"]
                cause = next((f"a server of {self.model}: {entry['error']}" for entry in recent if "error" in entry), None)
                found = next((entry for entry in recent if entry["job"] == self.id and "submitted" in entry), None)
                if cause is None and (evaluations or found is None):
                    found = self._whole_entry()
                if found is not None:
                    return found
            except Refused as error:
                if error.status != 503 or (self._node.has_died() and time.monotonic() - begun > PATIENCE_S):
                    raise
                cause = f"its node: {error}"
            if cause is not None:
                explained = time.monotonic()
                if explained - begun >= _WAIT_TOLD_AFTER_S:
                    notices.add(f"job {self.id[:8]} waits for {cause}")
            elif time.monotonic() - explained > _UNLISTED_MAX_S:
                raise Error(f"the node on {self._node.data} has not listed job {self.id} for {_UNLISTED_MAX_S} s: see `starling status`")
            pause(_LOOK_EVERY_S)

    def _whole_entry(self) -> dict[str, Any] | None:
        try:
            entry = self._node.request(f"/starling/v1/jobs?model={self.model}&named={self.id}", timeout_s=PATIENCE_S)["jobs"][0]
        except Refused as error:
            if error.status != 404:
                raise
            return None
        return entry if "submitted" in entry and not entry["dropped"] else None


def entry_named(node: Node, job: str, model: str | None = None) -> dict[str, Any]:
    """The job with this name, id or id prefix, as the node lists it. Only the node resolves names."""
    query = urllib.parse.urlencode({"named": job, **({"model": model} if model else {})})
    deadline = time.monotonic() + _JOB_KNOWN_WITHIN_S
    while True:
        try:
            entry: dict[str, Any] = node.insist(f"/starling/v1/jobs?{query}")["jobs"][0]
            if "submitted" in entry:
                return entry
            problem = f"no server of {entry['model']} reports job {job}: {entry['error']}"
        except Refused as error:
            problem = str(error)
        if time.monotonic() > deadline:
            raise Error(f"job: {problem} (data={str(node.data)!r})")
        time.sleep(0.2)


def listed_jobs(node: Node) -> list[dict[str, Any]]:
    """The jobs whose progress the node knows, the oldest first."""
    return sorted((job for job in node.insist("/starling/v1/jobs")["jobs"] if "submitted" in job), key=lambda job: job["submitted"])


def how_to_go_on(node: Node, entry: dict[str, Any]) -> str:
    arguments = [repr(entry["job"][:8]), f"data={str(node.data)!r}", *function_arguments(entry.get("script"))]
    needs = "" if entry.get("script") else " and its reward or agent"
    return f"Go on with starling.attach({', '.join(arguments)}){needs}, or end it with that job's stop()."
