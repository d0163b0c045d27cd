"""Writes the arguments of `train` as a job file with its task files."""

from __future__ import annotations

import json
import numbers
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Union

Model = Union[str, os.PathLike[str], Mapping[str, Any]]
Source = Union[str, os.PathLike[str], Mapping[str, Any], Iterable[Mapping[str, Any]]]

_EMBEDDED_MODEL = "starling-byte"
_HUB = "hf://"
_HUB_NAME = re.compile(r"(?P<owner>\w[\w.-]*)/\w[\w.-]*(@[\w./-]+)?", re.ASCII)
_FILE_ENDINGS = (".jsonl", ".json", ".csv", ".tsv", ".parquet", ".txt", ".gz", ".gguf", ".safetensors")


class TaskSet:
    """One of several task sets of a job. `keys` are those of `[[tasks]]` in a job file, such as `weight`."""

    def __init__(self, name: str, train: Source, heldout: Source | None = None, **keys: Any) -> None:
        self.name, self.train, self.heldout, self.keys = name, train, heldout, keys


def model_table(model: Model) -> dict[str, Any]:
    """The job file's `model` for a name on the Hub or in the mesh, a path, or such a table."""
    if isinstance(model, Mapping):
        table = {**(model_table(model["path"]) if model.get("path") else {}), **{k: v for k, v in model.items() if k != "path"}}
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


def transcripts_table(folder: Path, transcripts: Source, heldout: Source | None = None) -> dict[str, Any]:
    """The job file's `transcripts` for a source, or for such a table. Rows are written into `folder`."""
    table = dict(transcripts) if isinstance(transcripts, Mapping) and "train" in transcripts else {"train": transcripts}
    if heldout is not None:
        table["heldout"] = heldout
    for split in ("train", "heldout"):
        if table.get(split) is not None:
            table[split] = _source(table[split], folder / f"transcripts-{split}.jsonl", f"transcripts.{split}", needs_prompt=False)
    return table


def write(folder: Path, sets: list[TaskSet], keys: Mapping[str, Any], needs_prompt: bool) -> Path:
    """Writes a job with these `keys` into `folder`, and returns the job file."""
    tables = []
    for index, tasks in enumerate(sets):
        table = {"name": tasks.name, **tasks.keys}
        for split, source in (("train", tasks.train), ("heldout", tasks.heldout)):
            if source is not None:
                table[split] = _source(source, folder / f"{split}-{index}.jsonl", f"{tasks.name}.{split}", needs_prompt)
        tables.append(table)
    job = {**keys, "tasks": tables or None}
    if tables and all("heldout" in table for table in tables):
        job.setdefault("evaluate", {"at_start": True, "at_end": job.get("steps") != 0})
    file = folder / "job.toml"
    file.write_text("".join(f"{pair}\n" for pair in _pairs(job, "")), encoding="utf-8")
    return file


def _location(path: str | os.PathLike[str]) -> str:
    """The job file is not in the caller's directory, so paths become absolute, and names of the Hub are marked as such."""
    if isinstance(path, str):
        if path.startswith(_HUB):
            return path
        name = _HUB_NAME.fullmatch(path)
        if name and not os.path.exists(name["owner"]) and not path.lower().endswith(_FILE_ENDINGS):
            return _HUB + path
    return os.path.abspath(os.path.expanduser(path))


def _source(source: Source, file: Path, field: str, needs_prompt: bool) -> Any:
    if isinstance(source, (str, os.PathLike)):
        return _location(source)
    if isinstance(source, Mapping):
        if not source.keys() & {"path", "url", "command"}:
            raise ValueError(f"{field}: expected rows, such as one split of a dataset, got a dict with the keys {list(source)}")
        return {key: _location(value) if key == "path" else value for key, value in source.items()}
    with file.open("w", encoding="utf-8") as lines:
        for index, row in enumerate(source):
            if not isinstance(row, Mapping):
                raise TypeError(f"{field}, row {index}: expected a dict, got {row!r:.80}")
            if needs_prompt and "prompt" not in row:
                raise ValueError(f"{field}, row {index}: expected a column `prompt`, got the columns {list(row)}")
            try:
                print(json.dumps(dict(row), allow_nan=False, default=_plain), file=lines)
            except (TypeError, ValueError) as error:
                raise ValueError(f"{field}, row {index}: {error}") from None
    return file.name


def _plain(value: Any) -> Any:
    if hasattr(value, "tolist"):  # NumPy's and PyTorch's numbers and arrays.
        return value.tolist()
    raise TypeError(f"expected values that JSON can hold, got {type(value).__name__}")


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
