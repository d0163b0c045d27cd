"""The episodes that Python processes have open on a node, noted in its data directory.

A node keeps the episodes of a killed process open for 15 minutes, and runs them again sooner only once it knows how long
they usually take. Only an episode's own key can abort it. So each key is in a file that its process locks, and the next
process aborts the episodes whose file has no lock.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterator

from ._node import Node, Refused

# Giving a lease back only saves time, so it must not hold up a Ctrl-C.
ABORT_TIME_MAX_S = 2


@contextlib.contextmanager
def noted(node: Node, episode: str, key: str) -> Iterator[None]:
    path = node.data / "python-episodes" / episode
    path.parent.mkdir(mode=0o700, exist_ok=True)
    with path.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        print(key, end="", file=file, flush=True)
        try:
            yield
        finally:
            path.unlink(missing_ok=True)


def abort_orphans(node: Node) -> None:
    for path in node.data.glob("python-episodes/*"):
        with contextlib.suppress(FileNotFoundError, BlockingIOError), path.open() as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # An empty file is about to be locked.
            if (key := file.read()) and abort(node, path.name, key, "its Python process has died"):
                os.unlink(path)


def abort(node: Node, episode: str, key: str, cause: str) -> bool:
    """Returns whether the node answered."""
    try:
        node.request(f"/v1/episodes/{episode}/abort", {"cause": cause}, key, ABORT_TIME_MAX_S)
    except Refused as error:
        return error.status != 503
    return True
