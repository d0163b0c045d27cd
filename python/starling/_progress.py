"""Tells a script what `starling job watch` and `starling status` tell: progress, waits, and steps that went wrong."""

from __future__ import annotations

import collections
import contextlib
import datetime
import itertools
import math
import threading
import time
from typing import Any

from ._errors import notify, without_numbers
from ._metrics import with_ends
from ._node import Node, Refused
from ._steps import StepReader, StepRecord, records_of

# A status has all evaluations, so it grows with the job's age.
_LOOK_EVERY_S = 5
_ANSWER_TIME_MAX_S = 5
# A line with other words comes after the first pause, and one with only other numbers after the second.
_NEWS_AFTER_S, _REPEAT_AFTER_S = 5, 30
# Shorter waits are a part of every start.
_WAIT_TOLD_AFTER_S = 4
_USUAL_WAITS = ("quota_full", "no_job", "no_model")
# The remaining time is estimated from so many steps, and a script that attaches hears of so many.
_RECENT_STEPS = 20


class Progress:
    """Reports from a thread of its own, because a reward function or the loop's body may hold the caller's for minutes."""

    def __init__(self, node: Node, entry: dict[str, Any], steps: StepReader) -> None:
        self._node, self._entry, self._steps = node, entry, steps
        self._seconds: collections.deque[float] = collections.deque(maxlen=_RECENT_STEPS)
        self._waits: dict[str, float] = {}
        self._told_at = time.monotonic()
        self._told: collections.deque[str] = collections.deque(maxlen=4)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="starling-progress", daemon=True)
        self._thread.start()

    def finish(self, committed: int) -> None:
        """Reports the last steps of a job that is over."""
        self.close()
        self._thread.join()
        with contextlib.suppress(Refused):
            self._read_steps(committed)
        notify(self._line())

    def close(self) -> None:
        self._closed.set()

    def _run(self) -> None:
        pauses = itertools.chain([1], itertools.repeat(_LOOK_EVERY_S))
        while not self._closed.wait(next(pauses)):
            try:
                status = self._get("status")
                self._tell_waits(status["waits"])
                self._read_steps()
                doing = [*(loading["text"] for loading in status["loading"]), self._leader()]
                # The leader speaks of its next job then.
                if self._steps.last.number == self._entry["of"] and self._has_ended():
                    return
            except Refused as error:
                doing = [str(error)]
            line = "; ".join(filter(None, [self._line(), *doing]))
            words = without_numbers(line)
            pause = _REPEAT_AFTER_S if words in self._told else _NEWS_AFTER_S
            if time.monotonic() - self._told_at >= pause and not self._closed.is_set():
                notify(line)
                self._told.append(words)
                self._told_at = time.monotonic()

    def _get(self, route: str) -> Any:
        return self._node.request(f"/starling/v1/{route}", timeout_s=_ANSWER_TIME_MAX_S)

    def _has_ended(self) -> bool:
        jobs = self._get(f"jobs?progress_of={self._entry['model']}")["jobs"]
        return any(job["job"] == self._entry["job"] and job.get("end") for job in jobs)

    def _records_after(self, version: int) -> list[StepRecord]:
        return records_of(self._entry["job"], self._get(f"steps/{self._entry['model']}?from={version + 1}&flat=true"))

    def _read_steps(self, committed: int = 0) -> None:
        previous = self._steps.last
        for step, record in self._steps.read(self._records_after, committed):
            if previous.number and record.summary["parent"] != previous.version:
                notify(
                    f"the job's servers were separated, and step {step.number} continues another history than step {previous.number}. "
                    "When all servers meet, the longer history goes on, and the other one's newest weights are set aside."
                )
                self._seconds.clear()
            previous = step
            self._seconds.append(record.summary["at"] / 1000)
            if record.notices and step.number > self._entry["steps"] - _RECENT_STEPS:
                notify(f"step {step.number}: {'; '.join(record.notices)}")

    def _tell_waits(self, waits: list[dict[str, Any]]) -> None:
        current = {without_numbers(wait["text"]): wait for wait in waits if wait["reason"] not in _USUAL_WAITS}
        self._waits = {key: self._waits.get(key, time.monotonic() + _WAIT_TOLD_AFTER_S) for key in current}
        for key, wait in current.items():
            if self._waits[key] <= time.monotonic():
                self._waits[key] = math.inf
                notify(". ".join(filter(None, [wait["text"], wait["remedy"]])))

    def _leader(self) -> str:
        model = self._get(f"models/{self._entry['model']}?at_leader=true")
        activity = (model.get("at_leader") or model).get("activity") or {}
        return str(model.get("at_leader_error") or activity.get("doing") or model.get("wait") or "")

    def _line(self) -> str:
        step, steps, metrics = self._steps.last, self._entry["of"], self._steps.last.metrics
        parts = [f"{self._entry['name']}: step {step.number}/{steps}"]
        if step.number and not math.isnan(step.reward):
            parts.append(with_ends(f"reward {step.reward:.3f}", step.ends, step.unscored))
        elif "train/loss" in metrics:
            parts.append(f"loss {metrics['train/loss']:.4f}")
        if "train/teacher_kl" in metrics:
            parts.append(f"KL from the teacher {metrics['train/teacher_kl']:.3f}")
        if truncated := metrics.get("episode/truncated_fraction"):
            parts.append(f"{truncated:.0%} of the episodes had a truncated completion")
        elif truncated := metrics.get("completions/truncated_fraction"):
            # Older releases count only completions.
            parts.append(f"{truncated:.0%} truncated")
        # The first step includes the start of the job, so it says nothing about the others.
        if len(self._seconds) > 1 and step.number < steps and not self._closed.is_set():
            times = list(self._seconds)
            left = max(times[-1] - times[0], 0) / (len(times) - 1) * (steps - step.number)
            parts.append(f"about {datetime.timedelta(seconds=round(min(left, 1e9)))} left")
        return ", ".join(parts)
