"""The locks by which the scripts of a data directory share the node that one of them has started.

Each script locks a file of its own, and the node ends when none is locked (`node/daemon/src/serving/scripts.rs`). Whoever joins,
leaves or counts holds the gate. A node that has counted no script keeps the gate until it has ended, so no script joins it then.
"""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from ._locks import is_locked, lock


class Scripts:
    """The scripts that use the data directory `data`, as this process sees them."""

    def __init__(self, data: Path) -> None:
        self._data, self._directory = data, data / "python-scripts"
        self._path = self._directory / f"{os.getpid()}-{secrets.token_hex(8)}"
        self._file: IO[str] | None = None

    @contextlib.contextmanager
    def joining(self) -> Iterator[None]:
        """Adds this process, and keeps other scripts from starting a node meanwhile."""
        self._data.mkdir(mode=0o700, parents=True, exist_ok=True)
        with self._gate():
            self._directory.mkdir(exist_ok=True)
            # The directory may have been deleted since this process last joined.
            if self._file is None or not self._path.exists():
                self._close()
                self._file = self._path.open("w")
                lock(self._file, wait=True)
            yield

    def leave(self) -> bool:
        """Returns whether this process had joined. It also deletes the files of scripts that were killed."""
        if self._file is None:
            return False
        with contextlib.suppress(FileNotFoundError), self._gate():
            self._close()
            for path in self._directory.iterdir():
                if not is_locked(path):
                    # Windows deletes no file that another script is testing.
                    with contextlib.suppress(PermissionError):
                        path.unlink()
        self._close()
        return True

    def has_others(self) -> bool:
        with contextlib.suppress(FileNotFoundError):
            return any(path != self._path and is_locked(path) for path in self._directory.iterdir())
        return False

    def has_node(self) -> bool:
        """Whether a node that a script has started is starting, running or ending."""
        return is_locked(self._data / "python-node.lock")

    @contextlib.contextmanager
    def _gate(self) -> Iterator[None]:
        with (self._data / "python-scripts.lock").open("a") as gate:
            lock(gate, wait=True)
            yield

    def _close(self) -> None:
        if self._file is not None:
            self._file.close()
        self._file = None
