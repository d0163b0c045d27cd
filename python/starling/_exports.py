"""Lets a script that runs again export to the same folder, without losing anything that exists only there."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path


@contextlib.contextmanager
def replacing(folder: Path, data: Path, job: str, exists: Callable[[str], bool]) -> Iterator[None]:
    """Surrounds an export of `job`. An earlier export gives way if nobody has changed its folder and its job still `exists`."""
    folder = folder.resolve()
    record = data / "python-jobs" / "exports" / hashlib.sha256(os.fsencode(folder)).hexdigest()
    earlier_job, earlier_files = json.loads(record.read_text()) if record.exists() else ("", {})
    if earlier_files and earlier_files == _files_of(folder) and exists(earlier_job):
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
    else:
        yield
    record.parent.mkdir(parents=True, exist_ok=True)
    written = record.with_suffix(f".{os.getpid()}")
    written.write_text(json.dumps([job, _files_of(folder)]))
    written.replace(record)


def _files_of(folder: Path) -> dict[str, list[int]]:
    """The size and the time of change of each file."""
    stats = {str(path.relative_to(folder)): path.lstat() for path in folder.rglob("*") if not path.is_dir()}
    return {name: [stat.st_size, stat.st_mtime_ns] for name, stat in stats.items()}


def _move_contents(source: Path, target: Path) -> None:
    for path in list(source.iterdir()):
        shutil.move(path, target / path.name)
