"""What a display shows of a job, and the display for pipes and files."""

from __future__ import annotations

import dataclasses
import datetime
import math
import time
from collections.abc import Sequence

from ._errors import notify, without_numbers
from ._metrics import Evaluation, Step, with_ends
from ._solver import Example

# A wait with other words is told after the first pause, and one with only other numbers after the second.
_NEWS_AFTER_S, _REPEAT_AFTER_S = 5, 30


@dataclasses.dataclass
class View:
    name: str
    steps: int
    last: Step = dataclasses.field(default_factory=lambda: Step(0, 0, math.nan, {}))
    # By step: the mean reward, or the loss of a job without rewards.
    curve: dict[int, float] = dataclasses.field(default_factory=dict)
    evaluations: Sequence[Evaluation] = ()
    examples: Sequence[Example] = ()
    seconds_left: float | None = None
    # What keeps the job from its next step, and else what its leader does.
    wait: str = ""
    activity: str = ""

    def measure(self) -> tuple[str, float] | None:
        """The name and the value of the last step's main number."""
        if not math.isnan(self.last.reward):
            return "reward", self.last.reward
        return ("loss", self.last.metrics["train/loss"]) if "train/loss" in self.last.metrics else None

    def heldout(self) -> dict[int, float]:
        """By step: the mean held-out reward, or the held-out loss of a supervised job."""
        values = {it.step: it.metrics.get("heldout_loss/transcripts", it.reward) for it in self.evaluations}
        return {step: value for step, value in values.items() if math.isfinite(value)}

    def time_left(self) -> str:
        return "" if self.seconds_left is None else f"{datetime.timedelta(seconds=round(min(self.seconds_left, 1e9)))} left"

    def line(self) -> str:
        step, metrics = self.last, self.last.metrics
        parts = [f"{self.name}: step {step.number}/{self.steps}"]
        if not math.isnan(step.reward):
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
        if left := self.time_left():
            parts.append(f"about {left}")
        return ", ".join(parts)


class Display:
    """Its methods are called one at a time."""

    def __init__(self) -> None:
        self._notices: dict[str, int] = {}

    def add_step(self, view: View, notices: list[str]) -> None:
        """A notice that comes at every step would push all else out of sight, so only the 1st, 10th and 100th are shown."""
        for notice in notices:
            times = self._notices[without_numbers(notice)] = self._notices.get(without_numbers(notice), 0) + 1
            if str(times).rstrip("0") == "1":
                notify(f"step {view.last.number}: {notice}" + (f" (in {times} steps so far)" if times > 1 else ""))

    def show(self, view: View) -> None:
        raise NotImplementedError

    def close(self, view: View) -> None:
        self.show(view)


class Lines(Display):
    """One line for each step and each evaluation, and one every so often while the job waits."""

    def __init__(self) -> None:
        super().__init__()
        self._told_at = time.monotonic()
        self._told_wait = ""
        self._evaluations = 0

    def add_step(self, view: View, notices: list[str]) -> None:
        if notices:
            notify(f"step {view.last.number}: {'; '.join(notices)}")
        notify(view.line())
        self._told_at = time.monotonic()

    def show(self, view: View) -> None:
        self._tell_evaluations(view)
        # The start of the engines takes minutes, and so may the evaluations before the first step and after the last.
        wait = view.wait or (view.activity if view.last.number in (0, view.steps) else "")
        pause = _REPEAT_AFTER_S if without_numbers(wait) == self._told_wait else _NEWS_AFTER_S
        if wait and time.monotonic() - self._told_at >= pause:
            notify(f"{view.name}: step {view.last.number}/{view.steps}; {wait}")
            self._told_at, self._told_wait = time.monotonic(), without_numbers(wait)

    def close(self, view: View) -> None:
        self._tell_evaluations(view)

    def _tell_evaluations(self, view: View) -> None:
        heldout = [*view.heldout().items()]
        for step, value in heldout[self._evaluations :]:
            notify(f"{view.name}: held-out {value:.3f} after step {step}")
        self._evaluations = len(heldout)
