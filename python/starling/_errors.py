"""The exceptions of training, and its notices to the user."""

from __future__ import annotations

import re
import sys

_NOTICES_MAX = 20
# Rows and other nodes must not control the terminal.
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class Error(Exception):
    """The node refused a request or cannot be reached, or an episode failed."""

    field: str | None = None
    """The setting or argument at fault, such as `trainer.lora.rank` or `heldout`, if it is known."""
    row: int | None = None
    """The index of the row at fault, if `field` is an argument with rows."""


class EpisodeError(Error):
    """A reward function or an agent failed on the task `task_id`. Its own exception, if any, is the `__cause__`."""

    def __init__(self, message: str, task_id: str = "") -> None:
        super().__init__(message)
        self.task_id = task_id


class BudgetExceeded(Error):
    """A study has too few episodes left for this trial and its confirmation, or none because it is concluded."""


def error_in(field: str | None, message: str, row: int | None = None) -> Error:
    """An error whose message may quote rows or other nodes."""
    error = Error(printable(message))
    error.field = field
    error.row = row
    return error


def printable(text: str) -> str:
    return _CONTROL.sub("?", text)


def without_numbers(text: str) -> str:
    return re.sub(r"[-\d.]+", "", text)


def notify(message: str) -> None:
    # One write, so that the lines of threads do not mix.
    print(f"starling: {printable(message)}\n", end="", file=sys.stderr, flush=True)


def warn(*lines: str) -> None:
    """A notice that must not be overlooked."""
    rule = "!" * 79
    print(printable("\n".join([rule, f"starling: WARNING: {lines[0]}", *lines[1:], rule, ""])), end="", file=sys.stderr, flush=True)


class Notices:
    """Shows each notice once, and only the first twenty, because each row may have one."""

    def __init__(self) -> None:
        self._shown: set[str] = set()

    def add(self, message: str, key: str | None = None) -> None:
        if (key or message) not in self._shown and len(self._shown) < _NOTICES_MAX:
            self._shown.add(key or message)
            notify(message + ("; further notices of this kind are not shown" if len(self._shown) == _NOTICES_MAX else ""))
