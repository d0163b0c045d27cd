"""Writes the arguments of `train` as a job file with its task files."""

from __future__ import annotations

import json
import numbers
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Union

from ._rows import write_rows

Model = Union[str, os.PathLike[str], Mapping[str, Any]]
Source = Union[str, os.PathLike[str], Mapping[str, Any], Iterable[Mapping[str, Any]]]

_EMBEDDED_MODEL = "starling-byte"
_HUB = "hf://"
_HUB_NAME = re.compile(r"(?P<owner>\w[\w.-]*)/\w[\w.-]*(@[\w./-]+)?", re.ASCII)
_TOML_ERROR = re.compile(r"TOML parse error at line \d+, column (?P<column>\d+)\n.*\n *\d+ \| (?P<line>.+)\n.*\n(?P<cause>(?s:.*))")
_FILE_ENDINGS = (".jsonl", ".json", ".csv", ".tsv", ".parquet", ".txt", ".gz", ".gguf", ".safetensors")


class TaskSet:
    """One of several task sets of a job. `keys` are those of `[[tasks]]` in a job file, such as `weight`."""

    def __init__(self, name: str, train: Source, heldout: Source | None = None, **keys: Any) -> None:
        self.name, self.train, self.heldout, self.keys = name, train, heldout, keys


def model_table(model: Model) -> dict[str, Any]:
    """The job file's `model` for a name on the Hub or in the mesh, a path, or such a table."""
    if isinstance(model, Mapping):
        table = {**(model_table(model["path"]) if model.get("path") else {}), **{k: v for k, v in model.items() if k != "path"}}
        if model.get("quantize") and "name" in table and "name" not in model:
            # The mesh may have the unquantized model too.
            table["name"] += f"-{model['quantize']}"
        return {**table, "adapter": _location(model["adapter"])} if model.get("adapter") else table
    if not isinstance(model, (str, os.PathLike)):
        raise TypeError(f"model: expected a name, a path or a dict, got {type(model).__name__}")
    if isinstance(model, str) and not os.path.exists(model) and "/" not in model and not model.endswith(".gguf"):
        # Without `from`, a mistyped name would train a copy of the embedded model.
        return {"name": model, "from": "embedded" if model == _EMBEDDED_MODEL else "mesh"}
    path = _location(model)
    if path.startswith(_HUB):
        return {"name": path.removeprefix(_HUB).partition("@")[0], "path": path}
    return {"name": re.sub(r"[^A-Za-z0-9._-]", "-", Path(path).name.removesuffix(".gguf"))[:128], "path": path}


def teacher_table(teacher: Model, has_reward: bool) -> dict[str, Any]:
    """The job file's `teacher` for a model, or for such a table."""
    table = dict(teacher) if isinstance(teacher, Mapping) and "model" in teacher else {"model": teacher}
    return {"alone": not has_reward, **table, "model": model_table(table["model"])}


class JobFiles:
    """A job file in `folder`, with a file for each argument that has rows."""

    def __init__(self, folder: Path) -> None:
        self.job = folder / "job.toml"
        self._arguments: dict[Path, str] = {}

    def transcripts_table(self, transcripts: Source, heldout: Source | None) -> dict[str, Any]:
        """The job file's `transcripts` for a source, or for such a table."""
        if isinstance(transcripts, Mapping) and "train" in transcripts:
            splits = [split for split in ("train", "heldout") if transcripts.get(split) is not None]
            table = {**transcripts, **{split: self._source(transcripts[split], f"transcripts.{split}") for split in splits}}
        else:
            table = {"train": self._source(transcripts, "transcripts")}
        return table if heldout is None else {**table, "heldout": self._source(heldout, "heldout")}

    def task_tables(self, tasks: Any, heldout: Source | None, needs_prompt: bool) -> list[dict[str, Any]]:
        """The job file's `tasks` for a source, or for a list of `TaskSet`."""
        are_sets = isinstance(tasks, (list, tuple)) and tasks and all(isinstance(item, TaskSet) for item in tasks)
        if are_sets and heldout is not None:
            raise TypeError("heldout: expected it in each TaskSet, got it beside them")
        tables = []
        for one in tasks if are_sets else [TaskSet("tasks", tasks, heldout)]:
            tables.append({"name": one.name, **one.keys})
            for split, source, argument in (("train", one.train, "tasks"), ("heldout", one.heldout, "heldout")):
                if source is not None:
                    tables[-1][split] = self._source(source, f"{one.name}.{split}" if are_sets else argument, needs_prompt)
        return tables

    def write(self, keys: Mapping[str, Any]) -> None:
        job = dict(keys)
        if job.get("tasks") and all("heldout" in table for table in job["tasks"]):
            job.setdefault("evaluate", {"at_start": True, "at_end": job.get("steps") != 0})
        self.job.write_text("".join(f"{pair}\n" for pair in _pairs(job, "")), encoding="utf-8")

    def with_arguments(self, message: str) -> str:
        """An error of the command line with the caller's arguments in place of these files."""
        message = message.replace(f"{self.job}: ", "")
        if found := _TOML_ERROR.fullmatch(message):
            before = found["line"][: int(found["column"]) - 1]
            return f"{_key_at(before) or json.JSONDecoder().raw_decode(found['line'])[0]}: {found['cause']}"
        for file, argument in self._arguments.items():
            if file.name in message:
                message = message.replace(str(file), file.name).replace(f"{file.name}: {file.name}", file.name).replace(file.name, argument)
                message = re.sub(r"\bline (\d+)", lambda line: f"row {int(line[1]) - 1}", message)
        return message

    def _source(self, source: Source, argument: str, needs_prompt: bool = False) -> Any:
        if isinstance(source, (str, os.PathLike)):
            return _location(source)
        if isinstance(source, Mapping):
            if not source.keys() & {"path", "url", "command"}:
                raise ValueError(f"{argument}: expected rows, such as one split of a dataset, got a dict with the keys {list(source)}")
            return {key: _location(value) if key == "path" else value for key, value in source.items()}
        file = self.job.with_name(f"starling-rows-{len(self._arguments)}.jsonl")
        self._arguments[file] = argument
        write_rows(source, file, argument, needs_prompt)
        return file.name


def _key_at(start: str) -> str:
    """The dotted key whose value follows the `start` of a line that `_pairs` wrote."""
    path = [""]
    for token in re.finditer(r'("(?:[^"\\]|\\.)*")( = )?|[][{},]', start):
        if token[0] in "[{":
            path.append("")
        elif token[0] in "]}":
            path.pop()
        else:
            path[-1] = json.loads(token[1]) if token[2] else ""
    return ".".join(filter(None, path))


def _location(path: str | os.PathLike[str]) -> str:
    """The job file is not in the caller's directory, so paths become absolute, and names of the Hub are marked as such."""
    if isinstance(path, str):
        if path.startswith(_HUB):
            return path
        name = _HUB_NAME.fullmatch(path)
        if name and not os.path.exists(name["owner"]) and not path.lower().endswith(_FILE_ENDINGS):
            return _HUB + path
    return os.path.abspath(os.path.expanduser(path))


def _pairs(table: Mapping[str, Any], prefix: str) -> list[str]:
    """TOML has no null, so `None` leaves a key at its default."""
    return [f"{_toml(key, prefix)} = {_toml(value, prefix + key)}" for key, value in table.items() if value is not None]


def _toml(value: Any, field: str) -> str:
    if isinstance(value, (str, bool)):
        # TOML refuses JSON's surrogate pairs, and the one control character that JSON does not escape.
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, numbers.Integral):
        return str(int(value))
    if isinstance(value, numbers.Real):
        return repr(float(value))
    if isinstance(value, Mapping):
        return f"{{ {', '.join(_pairs(value, f'{field}.'))} }}"
    if isinstance(value, (list, tuple)):
        return f"[{', '.join(_toml(item, field) for item in value)}]"
    raise TypeError(f"{field}: expected a number, a string, a boolean, a list or a dict, got {type(value).__name__}")
