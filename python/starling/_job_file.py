"""Writes the arguments of `train` as a job in JSON, with a file for each argument that has rows."""

from __future__ import annotations

import itertools
import json
import math
import numbers
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Literal

from ._errors import Error, error_in
from ._node import Failure
from ._rows import write_rows
from .settings import Model, Source, TaskSetSettings, TeacherSettings, TranscriptsSettings, Unpack

_EMBEDDED_MODEL = "starling-byte"
_HUB = "hf://"
# The forms in which browsers, Ollama and llama.cpp name a model of the Hub.
_HUB_MODEL = re.compile(
    r"(?P<host>hf://|(https://)?(hf|huggingface)\.co/)?(?P<repository>\w[\w.-]*/\w[\w.-]*)(?P<rest>[@:/?].*)?", re.ASCII
)
_HUB_NAME = re.compile(r"(?P<owner>\w[\w.-]*)/\w[\w.-]*(@[\w./-]+)?", re.ASCII)
# The copies that a node makes by itself.
_COPY = re.compile(r"[\w.-]+(/[\w.-]+)?/copy-\d+", re.ASCII)
_FILE_ENDINGS = (".jsonl", ".json", ".csv", ".tsv", ".parquet", ".txt", ".gz", ".gguf", ".safetensors")


class TaskSet:
    """One of several task sets of a job.

    Args:
        name: The name under which the set's metrics are reported.
        train: The training tasks.
        heldout: The tasks on which the set is evaluated.
        keys: The set's other settings, such as `weight`.
    """

    def __init__(self, name: str, train: Source, heldout: Source | None = None, **keys: Unpack[TaskSetSettings]) -> None:
        self.name = name
        self.train = train
        self.heldout = heldout
        self.keys = keys


class MeshName(str):
    """The name of a model in the mesh, which means what that model serves even if a directory or a model of the Hub has the name too."""

    __slots__ = ()


def model_table(model: Model | Mapping[str, Any]) -> dict[str, Any]:
    """The job file's `model` for a name on the Hub, a model or a job of the mesh, a path, or such a table."""
    if isinstance(model, MeshName):
        return {"name": str(model), "from": "mesh"}
    if isinstance(model, Mapping):
        table = {**(model_table(model["path"]) if model.get("path") else {}), **{k: v for k, v in model.items() if k != "path"}}
        if model.get("quantize") and "name" in table and "name" not in model:
            # The mesh may have the unquantized model too.
            table["name"] += f"-{model['quantize']}"
        return {**table, "adapter": _location(model["adapter"])} if model.get("adapter") else table
    if not isinstance(model, (str, os.PathLike)):
        raise TypeError(f"model: expected a name, a path or a dict, got {type(model).__name__}")
    if isinstance(model, str) and not os.path.exists(model) and "/" not in model and not model.endswith(".gguf"):
        name, _, version = model.partition("@")
        return {"name": name, "from": "embedded" if model == _EMBEDDED_MODEL else "mesh", **({"version": version} if version else {})}
    if isinstance(model, str) and _COPY.fullmatch(model) and not os.path.exists(model):
        return model_table(MeshName(model))
    if isinstance(model, str) and (named := _HUB_MODEL.fullmatch(model)) and not os.path.exists(model.partition("/")[0]):
        rest = named["rest"] or ""
        if named["host"] or rest.startswith(":") or (rest.count("/") == 1 and rest.endswith(".gguf")):
            return {"name": named["repository"], "path": _HUB + named["repository"] + rest}
    path = _location(model)
    if path.startswith(_HUB):
        return {"name": path.removeprefix(_HUB).partition("@")[0], "path": path}
    return {"name": re.sub(r"[^A-Za-z0-9._-]", "-", Path(path).name.removesuffix(".gguf"))[:128], "path": path}


def teacher_table(teacher: Model | TeacherSettings | Literal[False], has_reward: bool) -> dict[str, Any] | Literal[False]:
    """The job file's `teacher` for a model, or for such a table."""
    if teacher is False:
        return False
    table: dict[str, Any] = dict(teacher) if isinstance(teacher, Mapping) and "model" in teacher else {"model": teacher}
    return {"alone": not has_reward, **table, "model": model_table(table["model"])}


class JobFiles:
    """A job file in `folder`, with a file for each argument that has rows."""

    def __init__(self, folder: Path) -> None:
        self.job = folder / "job.json"
        # For each field of the job that names a file of rows, the argument from which those rows came.
        self._argument_of_field: dict[str, str] = {}
        # Whether the node reads some tasks from a file, the Hub or a command, so that this process never sees them.
        self.has_external_tasks = False

    def transcripts_table(self, transcripts: Source | TranscriptsSettings, heldout: Source | None) -> dict[str, Any]:
        """The job file's `transcripts` for a source, or for such a table."""
        given: Any = transcripts
        if isinstance(given, Mapping) and "train" in given:
            table = dict(given)
            for split in ("train", "heldout"):
                if given.get(split) is not None:
                    table[split] = self.source(given[split], f"transcripts.{split}", f"transcripts.{split}")
        else:
            table = {"train": self.source(given, "transcripts.train", "transcripts")}
        if heldout is not None:
            table["heldout"] = self.source(heldout, "transcripts.heldout", "heldout")
        return table

    def task_tables(self, tasks: Any, heldout: Source | None, needs_prompt: bool) -> list[dict[str, Any]]:
        """The job file's `tasks` for a source, or for a list of `TaskSet`."""
        are_sets = isinstance(tasks, (list, tuple)) and tasks and all(isinstance(item, TaskSet) for item in tasks)
        if are_sets and heldout is not None:
            raise TypeError("heldout: expected it in each TaskSet, got it beside them")
        tables = []
        for number, one in enumerate(tasks if are_sets else [TaskSet("tasks", tasks, heldout)]):
            table = {"name": one.name, **one.keys}
            for split, source, lone_argument in (("train", one.train, "tasks"), ("heldout", one.heldout, "heldout")):
                if source is not None:
                    argument = f"{one.name}.{split}" if are_sets else lone_argument
                    table[split] = self.source(source, f"tasks[{number}].{split}", argument, needs_prompt)
                    self.has_external_tasks |= isinstance(source, (str, os.PathLike, Mapping))
            tables.append(table)
        return tables

    def replace_prompts(self, rows: int, prompt_of: Callable[[dict[str, Any]], Any]) -> None:
        """Replaces the prompts of the first `rows` in each file of tasks that was written here."""
        for file in sorted(self.job.parent.glob("tasks-*.jsonl")):
            replaced = file.with_suffix(".new")
            with file.open(encoding="utf-8") as old, replaced.open("w", encoding="utf-8") as new:
                for index, task in enumerate(map(json.loads, itertools.islice(old, rows))):
                    # In an episode, a row without an id has one from the node.
                    print(json.dumps({**task, "prompt": prompt_of({"id": str(index), **task})}), file=new)
                new.writelines(old)
            replaced.replace(file)

    def write(self, keys: Mapping[str, Any]) -> None:
        self.job.write_text(as_json(keys, ""), encoding="utf-8")

    def explain(self, failure: Failure) -> Error:
        """The error for a command's failure. It names the caller's argument and row in place of a file of rows and its line."""
        argument = self._argument_of_field.get(failure.field or "")
        if argument is None or failure.problem is None:
            return failure.as_error()
        if failure.line is None:
            return error_in(argument, f"{argument}: {failure.problem}")
        row = failure.line - 1
        earlier = "" if failure.same_id_line is None else f", as in row {failure.same_id_line - 1}"
        return error_in(argument, f"{argument}: row {row}: {failure.problem}{earlier}", row)

    def source(self, source: Source, field: str, argument: str, needs_prompt: bool = False) -> Any:
        """The value of the job's `field` for a source. Rows are written into a file beside the job."""
        if isinstance(source, (str, os.PathLike)):
            return _location(source)
        if isinstance(source, Mapping):
            table: dict[str, Any] = dict(source)
            if not table.keys() & {"path", "url", "command"}:
                raise ValueError(f"{argument}: expected rows, such as one split of a dataset, got a dict with the keys {list(table)}")
            return {key: _location(value) if key == "path" else value for key, value in table.items()}
        file = self.job.with_name(re.sub(r"\W+", "-", field) + ".jsonl")
        self._argument_of_field[field] = argument
        write_rows(source, file, argument, needs_prompt)
        return file.name


def _location(path: str | os.PathLike[str]) -> str:
    """The job file is not in the caller's directory, so paths become absolute, and names of the Hub are marked as such."""
    if isinstance(path, str):
        if path.startswith(_HUB):
            return path
        name = _HUB_NAME.fullmatch(path)
        if name and not os.path.exists(name["owner"]) and not path.lower().endswith(_FILE_ENDINGS):
            return _HUB + path
    return os.path.abspath(os.path.expanduser(path))


def as_json(value: Any, key: str) -> str:
    """The value of the job's `key`, which errors name."""
    return json.dumps(_plain(value, key), ensure_ascii=False)


def _plain(value: Any, field: str) -> Any:
    """The setting `field` in JSON's types. NumPy's numbers count as numbers."""
    if value is None or isinstance(value, (str, bool)):
        return value
    if isinstance(value, numbers.Integral):
        return int(value)
    if isinstance(value, numbers.Real):
        if not math.isfinite(value):
            raise error_in(field, f"{field}: expected a finite number, got {value}")
        return float(value)
    if isinstance(value, Mapping):
        return {key: _plain(item, f"{field}.{key}" if field else key) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(item, f"{field}[{index}]") for index, item in enumerate(value)]
    raise TypeError(f"{field}: expected a number, a string, a boolean, a list or a dict, got {type(value).__name__}")
