"""The settings of a study: which of them a trial may change, what a run of them costs, and whether they are still the same."""

from __future__ import annotations

import functools
import hashlib
import inspect
import json
import os
import re
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ._agent import Tool
from ._errors import Error
from ._formulas import INPUTS, lines_of
from ._job_file import JobFiles
from ._node import program
from ._rows import write_rows
from ._training import TOOL_ARGUMENTS

SETS = ("tasks", "heldout", "test")
_TUNABLE = ("algorithm", "collection", "draw_by_difficulty", "group_size", "groups_per_step", "staleness_max", "steps", "trainer")
_TUNABLE_FORMULAS = tuple(INPUTS)
# Evaluations sample with the job's `sampling` too.
_OF_SCORES = ("reward", "reward_weights", "agent", "environment", "episode", "judges", "heldout", "test", "evaluate", "sampling", "seed")
# They say how this machine runs episodes, and may differ when a study goes on.
_OF_MACHINE = ("batch_rewards", "concurrency", "episode_timeout", "max_error_rate", "data", "node_options")
# Dynamic sampling spends up to four more steps' worth of episodes on a step.
_REPLACING_FACTOR = 5


def dotted(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    flat: dict[str, Any] = {}
    for key, value in table.items():
        flat.update(dotted(value, f"{prefix}{key}.") if isinstance(value, Mapping) else {f"{prefix}{key}": value})
    return flat


def checked_changes(changes: Mapping[str, Any]) -> dict[str, Any]:
    """`changes` as the journal has them, so that equal ones compare equal after a restart."""
    for key in dotted(changes):
        if key.split(".")[0] in (*_OF_SCORES, *TOOL_ARGUMENTS):
            raise Error(f"{key}: a trial cannot change the reward, the evaluation or the seed, or its score could not be compared")
        if key.split(".")[0] not in _TUNABLE + _TUNABLE_FORMULAS:
            raise Error(f"{key}: unknown key; a trial can change {', '.join(_TUNABLE + _TUNABLE_FORMULAS)}")
    # A new formula replaces all lines of the old one, so it is not split into dotted keys.
    formulas = formulas_in(changes)
    flat = {**dotted({key: value for key, value in changes.items() if key not in formulas}), **formulas}
    # NumPy's scalars and arrays have `tolist`.
    return json.loads(json.dumps(flat, sort_keys=True, default=lambda value: value.tolist()))


def formulas_in(settings: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments `loss` and `advantage` as lines, which a journal can keep and a trial can change one by one."""
    return {key: lines_of(key, settings[key]) for key in _TUNABLE_FORMULAS if settings.get(key) is not None}


def changed(settings: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    result = dict(settings)
    for key, value in changes.items():
        head, _, rest = key.partition(".")
        table = result.get(head)
        if not isinstance(table, Mapping):
            table = {"preset": table} if head == "algorithm" else {}
        result[head] = changed(table, {rest: value}) if rest else value
    return result


def episodes_max(settings: Mapping[str, Any]) -> int:
    """The most episodes that the steps and evaluations of a job can consume."""
    keys = {key: value for key, value in dotted(settings).items() if value is not None}
    is_dapo = "dapo" in (keys.get("algorithm"), keys.get("algorithm.preset"))
    replaces = keys.get("collection", "informative_groups" if is_dapo else "groups") != "groups"
    step = keys.get("groups_per_step", 16) * keys.get("group_size", 8) * (_REPLACING_FACTOR if replaces else 1)
    every, greedy = keys.get("evaluate.every", 0), keys.get("evaluate.greedy", 0)
    evaluations = keys.get("evaluate.at_start", 0) + keys.get("evaluate.at_end", 0) + (keys["steps"] // every if every else 0)
    return keys["steps"] * step + evaluations * (keys.get("evaluate.samples", 0 if greedy else 256) + greedy)


def fingerprints(settings: Mapping[str, Any]) -> dict[str, str]:
    """A hash of each setting."""
    rows = {name: _line_hashes(name, settings[name]) for name in SETS}
    texts = {key: json.dumps(value, sort_keys=True, default=_described) for key, value in {**settings, **rows}.items()}
    return {key: _hash(text.encode()) for key, text in texts.items() if key not in _OF_MACHINE}


def refuse_shared_tasks(settings: Mapping[str, Any]) -> None:
    """Refuses test tasks that also train or choose."""
    test = _value_hashes("test", settings["test"])
    for name in ("tasks", "heldout"):
        if shared := len(test & _value_hashes(name, settings[name])):
            raise Error(f"test: expected tasks that no trial sees, got {shared} that `{name}` has too")


def _line_hashes(name: str, source: Any) -> list[str]:
    """The hashes of the rows as they are written, which journals keep. Any other source than JSON lines counts as one row."""
    if isinstance(source, list):
        with tempfile.TemporaryDirectory(prefix="starling-") as directory:
            write_rows(source, Path(directory, "rows.jsonl"), name, False)
            return _line_hashes(name, Path(directory, "rows.jsonl"))
    if isinstance(source, Mapping) or not os.path.isfile(source):
        return [str(source)]
    with open(source, "rb") as file:
        lines = [_hash(line.strip()) for line in file if line.strip()]
    return lines if str(source).endswith(".jsonl") else [_hash("".join(lines).encode())]


def _value_hashes(name: str, source: Any) -> set[str]:
    """The hashes of the tasks that a job reads from `source`, however they are written."""
    with tempfile.TemporaryDirectory(prefix="starling-") as directory, tempfile.TemporaryFile() as lines:
        table = JobFiles(Path(directory)).source(source, name, name)
        # The first trial reports a file that is missing.
        if isinstance(table, str) and os.path.isabs(table) and not os.path.exists(table):
            return {table}
        words = [program(), "job", "rows", *([] if name == "tasks" else ["--heldout"]), "--", json.dumps(table, default=os.fspath)]
        done = subprocess.run(words, cwd=directory, stdin=subprocess.DEVNULL, stdout=lines, stderr=subprocess.PIPE, check=False)
        if done.returncode:
            raise Error(f"{name}: {done.stderr.decode(errors='replace').strip().rpartition('starling: ')[2]}")
        lines.seek(0)
        return {_value_hash(line) for line in lines if line.strip()}


def _value_hash(line: bytes) -> str:
    try:
        row = json.loads(line, parse_float=_number, object_hook=_without_nulls)
    except ValueError:
        # The first trial reports it, with the number of its line.
        return _hash(line)
    # A row without an id gets its position as one, which differs between the sets.
    if isinstance(row, dict) and re.fullmatch(r"row-\d{6,}", str(row.get("id"))):
        del row["id"]
    return _hash(json.dumps(row, sort_keys=True).encode())


def _number(text: str) -> float:
    """pandas, and so `datasets`, writes ten decimals, and writes whole numbers as floats in a column that has gaps."""
    number = round(float(text), 10)
    return int(number) if number.is_integer() else number


def _without_nulls(row: dict[str, Any]) -> dict[str, Any]:
    """Tables give each row the keys of all others."""
    return {key: value for key, value in row.items() if value is not None}


def _described(value: Any) -> Any:
    if isinstance(value, functools.partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, Tool):
        return [value.function, value.definition]
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    try:
        return inspect.getsource(value)
    except (OSError, TypeError):
        return getattr(value, "__qualname__", type(value).__qualname__)


def _hash(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=16).hexdigest()
