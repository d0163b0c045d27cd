"""The exceptions of training, and its notices to the user."""

from __future__ import annotations

import sys


class Error(Exception):
    """The node refused a request or cannot be reached, or an episode failed."""


class EpisodeError(Error):
    """A reward function or an agent failed on the task `task_id`. Its own exception, if any, is the `__cause__`."""

    def __init__(self, message: str, task_id: str = "") -> None:
        super().__init__(message)
        self.task_id = task_id


def notify(message: str) -> None:
    print(f"starling: {message}", file=sys.stderr, flush=True)
