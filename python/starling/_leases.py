"""Gives episodes back to the node, also those of a Python process that was killed.

A node keeps a silent episode open for 15 minutes. So a process locks a file in the node's data directory before it leases
anything, and leases under that file's name. The node aborts the episodes of the names that have no lock.
"""

from __future__ import annotations

import contextlib
import os
import secrets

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
        """If the node does not answer, the file stays, and the node finds it later."""
        with self._file, contextlib.suppress(Refused, PermissionError):
            body = {"worker": self.name, "cause": "its Python process stopped running episodes"}
            self._node.request("/v1/episodes/abort", body, timeout_s=ABORT_TIME_MAX_S)
            # Windows deletes no open file. If the node has it open, the node deletes it.
            self._file.close()
            self._path.unlink(missing_ok=True)
