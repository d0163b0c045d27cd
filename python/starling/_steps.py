"""Follows the steps of a job, also when its model goes on in another branch."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterator
from typing import Any

from ._metrics import Step, step_of


@dataclasses.dataclass(frozen=True)
class StepRecord:
    """A step as the node lists it."""

    summary: dict[str, Any]
    metrics: dict[str, float]
    notices: list[str]


def steps_route(model: str, job: str, version: int) -> str:
    """The route that lists the job's steps from the policy version `version` on, or all if that is no longer one of them."""
    return f"/starling/v1/steps/{model}?job={job}&from={version}&flat=true"


def records_of(listed: dict[str, Any]) -> list[StepRecord]:
    """The steps in a response of `steps_route`."""
    return [StepRecord(*parts) for parts in zip(listed["steps"], listed.get("flat_metrics", []), listed.get("notices", []))]


@dataclasses.dataclass
class StepReader:
    """Gives each step once. After a change of branch, it gives the steps that replace others under the same numbers."""

    version: int = 0
    """The policy version of the last step that was read."""
    skipped: int = 0
    """Steps up to this number are not given."""
    _versions: set[int] = dataclasses.field(default_factory=set)

    def read(self, fetch: Callable[[int], list[StepRecord]], newest: float = math.inf) -> Iterator[tuple[Step, StepRecord]]:
        """`fetch` returns the records of `steps_route` for a version. Steps after `newest` are left for a later call."""
        for record in fetch(self.version):
            if record.summary["step"] > newest:
                return
            self.version = record.summary["version"]
            if self.version not in self._versions and record.summary["step"] > self.skipped:
                self._versions.add(self.version)
                yield step_of(record.summary, record.metrics), record
