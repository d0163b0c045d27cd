"""Gives episodes back to the node, also those of a Python process that was killed.

A node keeps a silent episode open for 15 minutes. So a process locks a file in the node's data directory before it leases
anything, and leases under that file's name. The node aborts the episodes of the names that have no lock. Nodes of
release 0.5.0 do not, so every other script does it too.
"""

from __future__ import annotations

import contextlib
import os
import secrets
from pathlib import Path
from typing import IO

from ._locks import lock
from ._node import Node, Refused

# Giving a lease back only saves time, so it must not hold up a Ctrl-C.
ABORT_TIME_MAX_S = 2
_DIRECTORY = "python-workers"


class Worker:
    """A name for leases, which is locked until `close` or the end of this process."""

    def __init__(self, node: Node) -> None:
        self.name = secrets.token_hex(16)
        self._node, self._path = node, node.data / _DIRECTORY / self.name
        self._path.parent.mkdir(mode=0o700, exist_ok=True)
        self._file = self._path.open("w")
        lock(self._file, wait=True)
        print(os.getpid(), file=self._file, flush=True)

    def close(self) -> None:
        with self._file:
            _abort_all(self._node, self._file, "its Python process stopped running episodes")


def abort_orphans(node: Node) -> None:
    for path in (node.data / _DIRECTORY).glob("*"):
        with contextlib.suppress(FileNotFoundError, PermissionError, BlockingIOError), path.open() as file:
            lock(file)
            # An empty file is about to be locked.
            if file.read():
                _abort_all(node, file, "its Python process has died")


def _abort_all(node: Node, file: IO[str], cause: str) -> None:
    """If the node does not answer, the file stays for another try."""
    worker = Path(file.name)
    with contextlib.suppress(Refused, PermissionError):
        node.request("/v1/episodes/abort", {"worker": worker.name, "cause": cause}, timeout_s=ABORT_TIME_MAX_S)
        # Windows deletes no open file. If another process has it open, that one deletes it.
        file.close()
        worker.unlink(missing_ok=True)
