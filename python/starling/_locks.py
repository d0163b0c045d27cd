"""File locks that last until the file is closed or its process ends."""

from __future__ import annotations

import os
import sys
import time
import weakref
from pathlib import Path
from typing import IO

_locked: weakref.WeakSet[IO[str]] = weakref.WeakSet()


def lock(file: IO[str], *, wait: bool = False) -> None:
    """Without `wait`, raises `BlockingIOError` if the file is locked."""
    _locked.add(file)
    while True:
        try:
            return _try_lock(file)
        except BlockingIOError:
            if not wait:
                raise
        time.sleep(0.01)


def is_locked(path: Path) -> bool:
    """The test holds the lock for a moment, so another one at the same time may find it locked."""
    try:
        with path.open("r+") as file:
            lock(file)
    except FileNotFoundError:
        return False
    except BlockingIOError:
        return True
    return False


def _close_inherited() -> None:
    """A reward function's process pool would otherwise hold the locks for as long as it lives."""
    # `close` would wait for ever if another thread was using the file's buffer at the fork.
    with open(os.devnull) as null:
        for file in [file for file in _locked if not file.closed]:
            os.dup2(null.fileno(), file.fileno(), inheritable=False)


if sys.platform == "win32":
    import msvcrt

    def _try_lock(file: IO[str]) -> None:
        """Locks the byte at the file's position, which is the first in a file that was just opened."""
        try:
            msvcrt.locking(file.fileno(), msvcrt.LK_NBLCK, 1)
        except OSError as error:  # Wine sets no errno.
            raise BlockingIOError(*error.args) from None

else:
    import fcntl

    def _try_lock(file: IO[str]) -> None:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)

    os.register_at_fork(after_in_child=_close_inherited)
