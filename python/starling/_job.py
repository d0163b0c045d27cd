"""A job of the mesh, as the process that runs its episodes sees it."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import time
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any

from ._calls import Caller
from ._episodes import Episodes
from ._errors import Error, Notices, notify
from ._failures import FailurePolicy
from ._loop import function_arguments
from ._metrics import Evaluation, Step, evaluations_of
from ._node import PATIENCE_S, Node, Refused
from ._progress import Progress
from ._rewards import Rewards
from ._solver import Solver
from ._steps import StepReader, StepRecord, records_of

_LOOK_EVERY_S = 0.2
# Shorter waits are a part of every election.
_WAIT_TOLD_AFTER_S = 4
# A server that catches up may not know the job yet. After this time the job is gone, for example with its model.
_UNLISTED_MAX_S = 120


class Job:
    """Iterating over a job runs its episodes and yields its steps. `train` and `attach` make one."""

    id: str
    """The id by which `attach` and the command line find the job."""
    name: str
    """The job's display name."""
    model: str
    """The model's name in the mesh."""
    warm_start: Job | None
    """The supervised job that runs first, if there is one."""

    def __init__(self, node: Node, job: str, solver: Solver | None, policy: FailurePolicy | None = None) -> None:
        self.id = job
        self.model = ""
        self._policy = policy or FailurePolicy()
        self._node, self._solver = node, solver
        entry = self._entry()
        self.name = entry["name"]
        self.model = entry["model"]
        if isinstance(solver, Rewards):
            solver.expect_steps_of((entry.get("groups_per_step") or 0) * (entry["group_size"] or 0))
        self._steps = StepReader()
        self._is_stopped = False
        self._steps_before: int = (entry.get("resumes") or {}).get("steps", 0)
        first = entry.get("warm_start")
        self.warm_start = Job(node, first, None) if first else None

    def __repr__(self) -> str:
        return f"Job(id={self.id!r}, name={self.name!r}, model={self.model!r})"

    def __iter__(self) -> Iterator[Step]:
        """Yields the steps that this object has not yielded yet. Leaving the loop pauses this process's episodes, not the job."""
        with contextlib.closing(self._run(Caller())) as steps:
            yield from (step for step in steps if step is not None)

    def _run(self, caller: Caller) -> Generator[Step | None, None, None]:
        """Also yields None after each wait, so that one thread can take turns between jobs that share `caller`."""
        episodes, progress, solver = None, None, self._solver
        entry = self._entry(evaluations=False)
        try:
            if self.warm_start is not None and self.warm_start._entry(evaluations=False)["end"] is None:
                notify(f"job {self.name} begins after its warm start, whose steps `job.warm_start` yields")
                self.warm_start.wait()
            if entry["end"] is None or entry["steps"] > self._steps.last.number:
                progress = Progress(self._node, entry, self._steps.last.number, () if solver is None else solver.examples)
            while True:
                if isinstance(solver, Rewards):
                    solver.state.global_step = self._steps_before + entry["steps"]
                    solver.state.max_steps = self._steps_before + entry["of"]
                if episodes is None and solver is not None and entry["end"] is None:
                    episodes = Episodes(self._node, entry, solver, caller, self._policy)
                if entry["steps"] != self._steps.last.number:
                    for step, _ in self._steps.read(self._records_after, entry["steps"]):
                        yield dataclasses.replace(step, number=self._steps_before + step.number)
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
                if progress is not None:
                    progress.close(0 if entry["end"] is None else entry["steps"])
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
        if self._entry()["end"] is None:
            self._node.command("job", "stop", self.id)
        self._is_stopped = True

    @property
    def retries(self) -> dict[str, int]:
        """How often this object has gone on after an `"error"` of an episode or a group, and after a `"timeout"`."""
        return dict(self._policy.retries)

    @property
    def evaluations(self) -> list[Evaluation]:
        """The evaluations that have finished, the oldest first."""
        return [dataclasses.replace(it, step=self._steps_before + it.step) for it in evaluations_of(self._entry())]

    @property
    def best(self) -> Evaluation | None:
        """The best of the evaluations, whose version is pinned."""
        version = self._entry().get("best")
        return next((evaluation for evaluation in self.evaluations if evaluation.version == version), None)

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

        `version` is `"best"`, a pin's name or a version's number. The default is the job's newest step.
        An adapter's base model is written beside it, unless the Hub has that model or you pass `base=False`.
        With `thank_volunteers`, the model card lists the volunteers that have a name.
        """
        options = [*(["--adapter"] if adapter else []), *(["--dtype", dtype] if dtype else []), *(["--format", format] if format else [])]
        options += ["--no-base"] if adapter and not base else []
        options += ["--thank-volunteers"] if thank_volunteers else []
        path = Path(folder).expanduser().absolute()
        self._node.command("checkpoint", "export", "--out", str(path), *options, "--", self._versioned(version))
        return path

    def pin(self, name: str, version: int | str | None = None) -> None:
        """Keeps a version under `name`, however many steps follow. `version` is as for `export`."""
        self._node.command("checkpoint", "pin", "--", self._versioned(version), name)

    def _versioned(self, version: int | str | None) -> str:
        if version == "best":
            if self.best is None:
                raise Error(f"job {self.name} has no best version, because it has finished no evaluation: give it `heldout`")
            # The model's own `best` is that of its newest job.
            version = f"best-{self.id[:8]}"
        elif version is None:
            steps = self._steps_after(max(self._steps.last.version - 1, 0))
            if not steps:
                raise Error(f"job {self.name} has no step to export: iterate over it, or call `wait()`")
            version = steps[-1][0]["version"]
        return f"{self.model}@{version}"

    def _steps_after(self, version: int) -> list[tuple[dict[str, Any], dict[str, float]]]:
        return [(record.summary, record.metrics) for record in self._records_after(version)]

    def _records_after(self, version: int) -> list[StepRecord]:
        while True:
            try:
                return records_of(self.id, self._node.insist(f"/starling/v1/steps/{self.model}?from={version + 1}&flat=true"))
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
                for entry in self._jobs(evaluations):
                    if entry["job"] == self.id and "submitted" in entry:
                        return entry
                cause = self._missing_server()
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

    def _missing_server(self) -> str | None:
        jobs = self._jobs(evaluations=False)
        missing = [entry for entry in jobs if "error" in entry and (entry["model"] == self.model or entry["job"] == self.id)]
        return f"a server of {missing[0]['model']}: {missing[0]['error']}" if missing else None

    def _jobs(self, evaluations: bool) -> list[dict[str, Any]]:
        query = f"?{'model' if evaluations else 'progress_of'}={self.model}" if self.model else ""
        return self._node.request(f"/starling/v1/jobs{query}", timeout_s=PATIENCE_S)["jobs"]


def listed_jobs(node: Node) -> list[dict[str, Any]]:
    """The jobs whose progress the node knows, the oldest first."""
    return sorted((job for job in node.insist("/starling/v1/jobs")["jobs"] if "submitted" in job), key=lambda job: job["submitted"])


def how_to_go_on(node: Node, entry: dict[str, Any]) -> str:
    arguments = [repr(entry["job"][:8]), f"data={str(node.data)!r}", *function_arguments(entry.get("script"))]
    needs = "" if entry.get("script") else " and its reward or agent"
    return f"Go on with starling.attach({', '.join(arguments)}){needs}, or end it with that job's stop()."
