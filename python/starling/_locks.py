"""File locks that last until the file is closed or its process ends."""

from __future__ import annotations

import fcntl
import os
import weakref
from typing import IO

_locked: weakref.WeakSet[IO[str]] = weakref.WeakSet()


def lock(file: IO[str], *, wait: bool = False) -> None:
    """Without `wait`, raises `BlockingIOError` if the file is locked."""
    _locked.add(file)
    fcntl.flock(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))


def _close_inherited() -> None:
    """A reward function's process pool would otherwise hold the locks for as long as it lives."""
    # `close` would wait for ever if another thread was using the file's buffer at the fork.
    with open(os.devnull) as null:
        for file in [file for file in _locked if not file.closed]:
            os.dup2(null.fileno(), file.fileno(), inheritable=False)


os.register_at_fork(after_in_child=_close_inherited)
