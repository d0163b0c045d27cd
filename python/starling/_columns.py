"""The columns of a task that Starling itself reads."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from typing import Any


def name_in(row: Mapping[Any, Any], name: str) -> str:
    """How `row` spells the column `name`. Any letter case counts, unless the exact name is there too."""
    return name if name in row else next((own for own in row if isinstance(own, str) and own.lower() == name), name)


def prompt_of(task: Mapping[str, Any], default: Any = None) -> Any:
    """A text, or a list of messages, which a table's cell has as JSON."""
    prompt = task.get(name_in(task, "prompt"), default)
    if isinstance(prompt, str) and prompt.lstrip().startswith("["):
        with contextlib.suppress(ValueError, RecursionError):
            if any(isinstance(message, dict) and "role" in message for message in json.loads(prompt)):
                return json.loads(prompt)
    return prompt
