"""Follows a job for a script's display, and tells of its waits and of steps that went wrong."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import math
import sys
import threading
import time
from collections.abc import Sequence
from typing import Any

from . import _notebook, _terminal
from ._errors import notify, without_numbers
from ._hardware import waits_for_server
from ._metrics import evaluations_of
from ._node import Node, Refused
from ._solver import Example
from ._steps import StepReader, StepRecord, records_of, steps_route
from ._view import Display, Lines, View

_STEPS_EVERY_S = 1
# A status has all evaluations, so it grows with the job's age.
_STATUS_EVERY_S = 5
_ANSWER_TIME_MAX_S = 5
# Shorter waits are a part of every start.
_WAIT_TOLD_AFTER_S = 4
_USUAL_WAITS = ("quota_full", "no_job", "no_model")
# While a model loads, which takes vLLM minutes, the remedies of these would mislead.
_WAITS_FOR_LOADING = ("no_server", "trainer")
# The remaining time is estimated from so many steps, and a script that attaches hears of so many.
_RECENT_STEPS = 20


class Progress:
    """Reports from a thread of its own, because a reward function or the loop's body may hold the caller's for minutes."""

    def __init__(self, node: Node, entry: dict[str, Any], told_steps: int, examples: Sequence[Example]) -> None:
        """`told_steps` have been reported in an earlier loop. The solver changes `examples` while they are shown."""
        self._node, self._entry, self._examples = node, entry, examples
        self._told_steps = max(told_steps, entry["steps"] - _RECENT_STEPS)
        self._steps, self._view = StepReader(), View(entry["name"], entry["of"])
        self._view.last = dataclasses.replace(self._view.last, number=min(told_steps, entry["steps"]))
        self._display: Display = (
            _notebook.Panel(self._view) if _notebook.is_in_kernel() else _terminal.Bar() if _terminal.is_free() else Lines()
        )
        self._seconds: collections.deque[float] = collections.deque(maxlen=_RECENT_STEPS)
        self._last_number = 0
        self._waits: dict[str, float] = {}
        self._closed, self._is_display_closed = threading.Event(), False
        # Held for all calls of the display.
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._run, name="starling-progress", daemon=True)
        self._thread.start()

    def close(self, is_over: bool) -> None:
        """Reports the last steps. Unless the job is over, a slow node must not delay a Ctrl-C."""
        self._closed.set()
        # The interpreter's exit may have frozen the thread while it held a lock.
        if sys.is_finalizing():
            return
        try:
            self._thread.join(None if is_over else _STEPS_EVERY_S)
            if not self._thread.is_alive():
                with contextlib.suppress(Refused):
                    self._read_steps()
                    self._read_job()
        finally:
            self._close_display()

    def _close_display(self) -> None:
        with self._lock:
            self._is_display_closed = True
            self._view.seconds_left, self._view.wait, self._view.activity = None, "", ""
            self._view.examples = list(self._examples)
            self._display.close(self._view)

    def _run(self) -> None:
        status_due = 0.0
        while not self._closed.wait(_STEPS_EVERY_S):
            number = self._view.last.number
            try:
                self._read_steps()
                # A step ends a wait.
                if time.monotonic() >= status_due or (self._view.wait and self._view.last.number > number):
                    status_due = time.monotonic() + _STATUS_EVERY_S
                    self._read_status()
            except Refused as error:
                self._view.wait = str(error)
            with self._lock:
                if not self._closed.is_set():
                    self._view.examples = list(self._examples)
                    self._display.show(self._view)

    def _get(self, route: str) -> Any:
        return self._node.request(f"/starling/v1/{route}", timeout_s=_ANSWER_TIME_MAX_S)

    def _read_job(self) -> dict[str, Any]:
        jobs = self._get(f"jobs?model={self._entry['model']}&named={self._entry['job']}")["jobs"]
        job: dict[str, Any] = next((job for job in jobs if job["job"] == self._entry["job"] and "submitted" in job), {})
        if job:
            self._view.evaluations = evaluations_of(job)
        return job

    def _read_status(self) -> None:
        job, status = self._read_job(), self._get("status")
        if job.get("end"):
            # The leader speaks of its next job now.
            self._view.wait = self._view.activity = ""
            return
        if job.get("shortage"):
            self._view.wait = waits_for_server(job["shortage"])
            return
        loading = [loading["text"] for loading in status["loading"]]
        waits = self._tell_waits([wait for wait in status["waits"] if not (loading and wait["reason"] in _WAITS_FOR_LOADING)])
        model = self._get(f"models/{self._entry['model']}?at_leader=true")
        activity = (model.get("at_leader") or model).get("activity") or {}
        self._view.activity = str(activity.get("doing") or model.get("wait") or "")
        self._view.wait = "; ".join(filter(None, [*loading, model.get("at_leader_error"), *waits]))

    def _records_from(self, version: int) -> list[StepRecord]:
        return records_of(self._node.request(steps_route(self._entry["model"], self._entry["job"], version), timeout_s=_ANSWER_TIME_MAX_S))

    def _read_steps(self) -> None:
        view, previous = self._view, self._last_number
        for step, record in self._steps.read(self._records_from):
            if step.number <= previous:
                notify(
                    f"the job's servers were separated, and step {step.number} continues another history than step {previous}. "
                    "When all servers meet, the longer history goes on, and the other one's newest weights are set aside."
                )
                self._seconds.clear()
                self._told_steps = 0
                view.curve = {number: value for number, value in view.curve.items() if number < step.number}
            previous = self._last_number = step.number
            self._seconds.append(record.summary["at"] / 1000)
            with self._lock:
                if self._is_display_closed:
                    return
                view.last, view.seconds_left = step, self._seconds_left(step.number)
                if measure := view.measure():
                    view.curve[step.number] = measure[1]
                if step.number > self._told_steps:
                    self._display.add_step(view, record.notices)

    def _seconds_left(self, number: int) -> float | None:
        # The first step includes the start of the job, so it says nothing about the others.
        if len(self._seconds) < 2 or number >= self._view.steps:
            return None
        return max(self._seconds[-1] - self._seconds[0], 0) / (len(self._seconds) - 1) * (self._view.steps - number)

    def _tell_waits(self, waits: list[dict[str, Any]]) -> list[str]:
        """Tells each wait once, with its remedy. Returns those that have been told and still last."""
        current = {without_numbers(wait["text"]): wait for wait in waits if wait["reason"] not in _USUAL_WAITS}
        self._waits = {key: self._waits.get(key, time.monotonic() + _WAIT_TOLD_AFTER_S) for key in current}
        for key, wait in current.items():
            if self._waits[key] <= time.monotonic():
                self._waits[key] = math.inf
                notify(". ".join(filter(None, [wait["text"], wait["remedy"]])))
        return [wait["text"] for key, wait in current.items() if self._waits[key] == math.inf]
