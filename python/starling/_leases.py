"""The episodes that Python processes have open on a node, noted in its data directory.

A node keeps the episodes of a killed process open for 15 minutes, and runs them again sooner only once it knows how long
they usually take. Only an episode's own key can abort it. So the keys are in a file that their process locks, and any other
process aborts the episodes whose file has no lock.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterator, Mapping

from ._node import Node, Refused

# Giving a lease back only saves time, so it must not hold up a Ctrl-C.
ABORT_TIME_MAX_S = 2


@contextlib.contextmanager
def noted(node: Node, keys: Mapping[str, str]) -> Iterator[None]:
    """Notes the key of each episode of a group, in one file."""
    path = node.data / "python-episodes" / min(keys)
    path.parent.mkdir(mode=0o700, exist_ok=True)
    with path.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        print(*(f"{episode}:{key}" for episode, key in keys.items()), end="", file=file, flush=True)
        try:
            yield
        finally:
            path.unlink(missing_ok=True)


def abort_orphans(node: Node) -> None:
    for path in node.data.glob("python-episodes/*"):
        with contextlib.suppress(FileNotFoundError, BlockingIOError), path.open() as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # An empty file is about to be locked, and one of release 0.3.0 has only a key.
            entries = [entry.rpartition(":") for entry in file.read().split()]
            if entries and all(abort(node, episode or path.name, key, "its Python process has died") for episode, _, key in entries):
                os.unlink(path)


def abort(node: Node, episode: str, key: str, cause: str) -> bool:
    """Returns whether the node answered."""
    try:
        node.request(f"/v1/episodes/{episode}/abort", {"cause": cause}, key, ABORT_TIME_MAX_S)
    except Refused as error:
        return error.status != 503
    return True
