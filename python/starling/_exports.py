"""Lets a script that runs again export to the same folder, without losing anything that exists only there."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from ._node import Node


def export_over(folder: Path, node: Node, job: str, options: Sequence[str]) -> None:
    """Exports a step of `job`. An earlier export gives way if nobody has changed its folder and its job still keeps its step."""
    folder = folder.resolve()
    record = node.data / "python-jobs" / "exports" / hashlib.sha256(os.fsencode(folder)).hexdigest()
    earlier = json.loads(record.read_text()) if record.exists() else None
    is_replaceable = earlier is not None and earlier["files"] == _files_of(folder) and _is_kept(node, earlier["job"], earlier["step"])
    with _set_aside(folder) if is_replaceable else contextlib.nullcontext():
        step = node.command("checkpoint", "export", "--out", str(folder), *options)["step"]
    record.parent.mkdir(parents=True, exist_ok=True)
    written = record.with_suffix(f".{os.getpid()}")
    written.write_text(json.dumps({"job": job, "step": step, "files": _files_of(folder)}))
    written.replace(record)


def _is_kept(node: Node, job: str, step: int) -> bool:
    entries = node.insist("/starling/v1/jobs")["jobs"]
    return any(kept["step"] == step for entry in entries if entry["job"] == job for kept in entry.get("kept", ()))


@contextlib.contextmanager
def _set_aside(folder: Path) -> Iterator[None]:
    """Empties `folder`, and deletes its former contents only after a success."""
    former = Path(tempfile.mkdtemp(prefix=f"{folder.name}-former-", dir=folder.parent))
    _move_contents(folder, former)
    try:
        yield
    except BaseException:
        # What a failed export has completed, such as an adapter without its base, must not mix with the former one.
        if not _files_of(folder):
            _move_contents(former, folder)
            former.rmdir()
        raise
    shutil.rmtree(former)


def _files_of(folder: Path) -> dict[str, list[int]]:
    """The size and the time of change of each file."""
    stats = {str(path.relative_to(folder)): path.lstat() for path in folder.rglob("*") if not path.is_dir()}
    return {name: [stat.st_size, stat.st_mtime_ns] for name, stat in stats.items()}


def _move_contents(source: Path, target: Path) -> None:
    for path in list(source.iterdir()):
        shutil.move(path, target / path.name)
