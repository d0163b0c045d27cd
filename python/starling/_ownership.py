"""Which jobs belong to the scripts of a data directory, and which of them no script runs any more.

A script locks a file for its job from the submission until it leaves its loop. The file stays, so a job with files but without a
lock was abandoned, and the next job on its model may stop it.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Collection
from pathlib import Path
from typing import IO

from ._locks import is_locked, lock

_DIRECTORY = "python-jobs"


class Ownership:
    """One object's hold on the submission of a job that has the id `submission`."""

    def __init__(self, data: Path, submission: str) -> None:
        self._submission, self._path = submission, data / _DIRECTORY / f"{submission}.{secrets.token_hex(8)}"
        self._file: IO[str] | None = None

    def take(self, *, has_submitted: bool = False) -> None:
        """A job from a job file or another machine never becomes a script's own."""
        if self._file is None and (has_submitted or any(self._path.parent.glob(f"{self._submission}.*"))):
            self._path.parent.mkdir(exist_ok=True)
            self._file = self._path.open("w")
            lock(self._file, wait=True)

    def release(self) -> None:
        if self._file is not None:
            self._file.close()
        self._file = None

    def __del__(self) -> None:
        self.release()


def abandoned(data: Path, ended: Collection[str]) -> list[str]:
    """The submissions that no script holds any more. The files of those that have `ended` are deleted."""
    is_held: dict[str, bool] = {}
    for path in (data / _DIRECTORY).glob("*.*"):
        if path.stem in ended:
            # Windows deletes no file that is open.
            with contextlib.suppress(OSError):
                path.unlink()
        else:
            is_held[path.stem] = is_held.get(path.stem, False) or is_locked(path)
    return [submission for submission, held in is_held.items() if not held]
