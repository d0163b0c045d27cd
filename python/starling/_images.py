"""Images in rows, in TRL's conventions. A task has each as `{"bytes": base64}`, as in the Parquet files of `datasets`."""

from __future__ import annotations

import base64
import contextlib
import copy
import io
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ._columns import name_in

_PNG_MODES = ("1", "L", "LA", "P", "RGB", "RGBA")
# Pillow calls the JPEG files of many cameras MPO.
_FORMATS = ("PNG", "JPEG", "MPO", "WEBP")
_LEN_BYTES_MAX = 16 << 20
_ORIENTATION = 0x0112
_VERL_MARK = "<image>"


def undecoded(rows: Any) -> Iterable[Any]:
    """The rows of a `datasets.Dataset` with the images' own files, which are far smaller than their decoded pixels."""
    if not hasattr(rows, "cast_column") or getattr(rows, "format", {}).get("type") or not rows.features:
        return rows
    columns = []
    for name, feature in copy.deepcopy(rows.features).items():
        item = getattr(feature, "feature", feature)
        if type(item).__name__ == "Image" and item.decode and item.mode is None:
            columns.append((name, copy.deepcopy(item)))
            item.decode = False
            rows = rows.cast_column(name, feature)

    def with_content(value: Any, feature: Any) -> Any:
        if isinstance(value, list):
            return [with_content(item, feature) for item in value]
        if not value or value["bytes"] is not None:
            return value
        path = Path(value["path"])
        return {**value, "bytes": path.read_bytes()} if path.is_file() else feature.decode_example(value)

    def read() -> Iterator[Any]:
        for row in rows:
            yield {**row, **{name: with_content(row[name], feature) for name, feature in columns if name in row}}

    return read() if columns else rows


def encoded(value: Any, tell: Callable[[str], None]) -> dict[str, str] | None:
    """The task's form of a PIL image, or of one that `datasets` has not decoded. `tell` hears of a loss of quality."""
    if isinstance(value, Mapping) and value.keys() == {"bytes", "path"} and isinstance(value["bytes"], bytes):
        file = value["bytes"]
        image = _opened(file)
        if image is not None and (image.format not in _FORMATS or len(file) > _LEN_BYTES_MAX):
            with contextlib.suppress(OSError):
                file = _new_file(_upright(image), tell)
    elif "PIL.Image" in sys.modules and isinstance(value, sys.modules["PIL.Image"].Image):
        # As in `datasets`, the EXIF orientation holds only for an image that comes straight from a file.
        file = _own_file(value) or _new_file(_upright(value) if value.format else value, tell)
    else:
        return None
    return {"bytes": base64.b64encode(file).decode()}


def _opened(file: bytes) -> Any:
    try:
        from PIL import Image  # type: ignore[import-not-found]

        return Image.open(io.BytesIO(file))
    except (ImportError, OSError, ValueError):
        return None


def _upright(image: Any) -> Any:
    from PIL import ImageOps

    try:
        return ImageOps.exif_transpose(image)
    except Exception:  # Broken metadata raises errors of many types, and the engines ignore it too.
        return image


def _own_file(image: Any) -> bytes | None:
    """The file that `image` was opened from, if the node takes that file and the image has not been changed since."""
    if image.format not in _FORMATS:
        return None
    try:
        file = image.fp.getvalue() if isinstance(image.fp, io.BytesIO) else Path(image.filename).read_bytes()
    except (AttributeError, OSError, ValueError):
        return None
    original = _opened(file)
    if original is None or len(file) > _LEN_BYTES_MAX:
        return None
    before, after = ((it.size, it.mode, it.tobytes(), it.getpalette(), it.getexif().get(_ORIENTATION)) for it in (original, image))
    return file if before == after else None


def _new_file(image: Any, tell: Callable[[str], None]) -> bytes:
    file = io.BytesIO()
    (image if image.mode in _PNG_MODES else image.convert("RGB")).save(file, "PNG", exif=b"")
    if file.tell() > _LEN_BYTES_MAX:
        tell("an image that exceeds 16 MiB as a PNG file is stored as a JPEG file of quality 95")
        file = io.BytesIO()
        image.convert("RGB").save(file, "JPEG", quality=95)
    return file.getvalue()


def _is_image(value: Any) -> bool:
    return isinstance(value, dict) and isinstance(value.get("bytes"), str)


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def column_of(task: Mapping[str, Any]) -> str | None:
    """The column that has the task's images."""
    names = (name_in(task, name) for name in ("images", "image"))
    return next((name for name in names if task.get(name) and _is_image(_listed(task[name])[0])), None)


def of_task(task: Mapping[str, Any]) -> list[Any]:
    return _listed(task[name]) if (name := column_of(task)) else []


def placed(prompt: list[Any], images: list[Any]) -> list[Any]:
    """The images go into the prompt's empty image parts or verl's `<image>` marks, or else before the user's first text."""
    messages = [dict(message) if isinstance(message, dict) else message for message in prompt]
    own = [message for message in messages if isinstance(message, dict)]
    first = next((message for message in own if str(message.get("role")).lower() == "user"), {})
    marked = [message for message in own if isinstance(message.get("content"), str) and _VERL_MARK in message["content"]]
    if sum(message["content"].count(_VERL_MARK) for message in marked) == len(images):
        for message in marked:
            parts = [part for text in message["content"].split(_VERL_MARK) for part in ({"type": "image"}, {"type": "text", "text": text})]
            message["content"] = [part for part in parts[1:] if part.get("text") != ""]
    elif images and isinstance(first.get("content"), str):
        first["content"] = [*[{"type": "image"}] * len(images), {"type": "text", "text": first["content"]}]
    empty = []
    for message in (message for message in own if isinstance(message.get("content"), list)):
        message["content"] = [dict(part) if _is_image_part(part) else part for part in message["content"]]
        empty += [part for part in message["content"] if _is_image_part(part) and part.get("image") is None]
    if len(empty) != len(images):
        raise ValueError(f"expected an image in `image` or `images` for each of the prompt's {len(empty)} image parts, got {len(images)}")
    for part, image in zip(empty, images):
        part["image"] = image
    return messages


def _is_image_part(part: Any) -> bool:
    return isinstance(part, dict) and part.get("type") == "image"


def has_parts(messages: list[Any]) -> bool:
    contents = (message.get("content") for message in messages if isinstance(message, dict))
    return any(_is_image_part(part) for content in contents if isinstance(content, list) for part in content)


def as_openai(part: Any) -> Any:
    """The node reads the type of an image from its content."""
    if not _is_image_part(part):
        return part
    url = f"data:;base64,{part['image']['bytes']}" if _is_image(part["image"]) else part["image"]
    return {"type": "image_url", "image_url": {"url": url}}


def from_openai(part: dict[str, Any]) -> dict[str, Any]:
    """A content part with a PIL image in place of a data URL."""
    if part["type"] != "image_url":
        return part
    return {"type": "image", "image": decoded({"bytes": part["image_url"]["url"].partition(",")[2]})}


def decoded(value: Any) -> Any:
    """`value` with upright PIL images, which reward functions expect."""
    if isinstance(value, list):
        return [decoded(item) for item in value]
    if not _is_image(value):
        return {key: decoded(item) for key, item in value.items()} if isinstance(value, dict) else value
    try:
        image = _opened(base64.b64decode(value["bytes"]))
    except ValueError:
        return value
    return value if image is None else _upright(image)
