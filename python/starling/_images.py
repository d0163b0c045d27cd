"""Images in rows, in TRL's conventions. A task has each as `{"bytes": base64}`, as in the Parquet files of `datasets`."""

from __future__ import annotations

import base64
import io
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

_PNG_MODES = ("1", "L", "LA", "P", "RGB", "RGBA")
_ENDINGS = (".png", ".jpg", ".jpeg", ".webp")


def encoded(value: Any) -> dict[str, str] | None:
    """The task's form of a PIL image, or of one that `datasets` has not decoded."""
    if isinstance(value, Mapping) and value.keys() == {"bytes", "path"} and isinstance(value["bytes"], bytes):
        return {"bytes": base64.b64encode(value["bytes"]).decode()}
    if "PIL.Image" not in sys.modules or not isinstance(value, sys.modules["PIL.Image"].Image):
        return None
    # It may have been changed since its file was opened, and PNG loses nothing.
    file = io.BytesIO()
    (value if value.mode in _PNG_MODES else value.convert("RGB")).save(file, "PNG")
    return {"bytes": base64.b64encode(file.getvalue()).decode()}


def _is_image(value: Any) -> bool:
    return isinstance(value, dict) and isinstance(value.get("bytes"), str)


def _columns(task: Mapping[str, Any]) -> list[list[Any]]:
    return [value if isinstance(value, list) else [value] for name in ("images", "image") if (value := task.get(name))]


def of_task(task: Mapping[str, Any]) -> list[Any]:
    return next((column for column in _columns(task) if _is_image(column[0])), [])


def names_files(task: Mapping[str, Any]) -> bool:
    """Whether its column has paths or URLs in place of images."""
    names = (first.get("path") if isinstance(first, dict) else first for first, *_ in _columns(task) if not _is_image(first))
    return any(isinstance(name, str) and Path(name).suffix.lower() in _ENDINGS for name in names)


def placed(prompt: list[Any], images: list[Any]) -> list[Any]:
    """The images go into the prompt's empty image parts, or else before the user's first text."""
    messages = [dict(message) if isinstance(message, dict) else message for message in prompt]
    own = [message for message in messages if isinstance(message, dict)]
    first = next((message for message in own if message.get("role") == "user"), {})
    if images and isinstance(first.get("content"), str):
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
    """`value` with PIL images, which reward functions expect."""
    if isinstance(value, list):
        return [decoded(item) for item in value]
    if not _is_image(value):
        return {key: decoded(item) for key, item in value.items()} if isinstance(value, dict) else value
    try:
        from PIL import Image  # type: ignore[import-not-found]

        return Image.open(io.BytesIO(base64.b64decode(value["bytes"])))
    except (ImportError, OSError, ValueError):
        return value
