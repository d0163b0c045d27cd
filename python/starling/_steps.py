"""Follows the steps of a job, also when its model goes on in another branch."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from typing import Any

from ._metrics import Step, step_of


@dataclasses.dataclass(frozen=True)
class StepRecord:
    """A step as the node lists it."""

    summary: dict[str, Any]
    metrics: dict[str, float]
    notices: list[str]


def records_of(job: str, listed: dict[str, Any]) -> list[StepRecord]:
    """The steps of `job` in a response of the route `steps`."""
    notices = listed.get("notices") or [[] for _ in listed["steps"]]
    return [StepRecord(*parts) for parts in zip(listed["steps"], listed.get("flat_metrics", []), notices) if parts[0]["job"] == job]


@dataclasses.dataclass
class StepReader:
    """Gives each step once, with its number in the model's present history."""

    last: Step = dataclasses.field(default_factory=lambda: Step(0, 0, 0.0, {}))
    _versions: set[int] = dataclasses.field(default_factory=set)
    # Records that no reachable server has must not cause a read of all steps at every poll.
    _read_all_at: int = 0

    def read(self, fetch: Callable[[int], list[StepRecord]], committed: int = 0) -> Iterator[tuple[Step, StepRecord]]:
        """`fetch` returns the job's steps after a version, and the job is known to have `committed` steps."""
        number, records = self.last.number, fetch(self.last.version)
        # The steps of the branch that goes on may have lower versions than the last one that was read.
        has_left_branch = records[0].summary["parent"] != self.last.version if records else number < committed != self._read_all_at
        if number and has_left_branch:
            number, records = 0, fetch(0)
            self._read_all_at = committed
        for record in records:
            number += 1
            self.last = step_of(number, record.summary, record.metrics)
            if self.last.version not in self._versions:
                self._versions.add(self.last.version)
                yield self.last, record
