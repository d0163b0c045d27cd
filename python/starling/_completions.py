"""Samples a completion of a task's `prompt`, in the form that TRL gives to reward functions."""

from __future__ import annotations

import dataclasses
import json
from typing import Any

from ._agent import Episode
from ._errors import Error
from ._node import Node, Refused

# The submission names a message's other keys.
_MESSAGE_KEYS = ("role", "content", "name", "reasoning_content", "reasoning", "tool_calls", "tool_call_id")


class BadPrompt(Error):
    """The model cannot take this row's prompt, however often it is tried."""


@dataclasses.dataclass(frozen=True)
class Completion:
    """`value` is a text for a text, and a list with one message for a conversation."""

    value: str | list[dict[str, str]]
    ids: list[int]


def complete(node: Node, episode: Episode) -> Completion:
    def post(path: str, **fields: Any) -> Any:
        return node.request(path, {"model": episode.model, **fields}, episode.api_key)

    prompt = episode.task.get("prompt")
    try:
        if isinstance(prompt, str):
            response = post("/v1/completions", prompt=prompt, return_token_ids=True)
        elif isinstance(prompt, list):
            response = post("/v1/chat/completions", messages=[_as_openai(message) for message in prompt], return_token_ids=True)
        else:
            raise BadPrompt(f"expected a column `prompt` with a text or a list of messages, got {prompt!r:.80} among {list(episode.task)}")
    except Refused as error:
        if error.status in (400, 413):
            raise BadPrompt(str(error)) from None
        raise
    ids = response["choices"][0]["token_ids"]
    # The response's own text is parsed into reasoning and content, and cannot be put together again.
    text = post("/detokenize", tokens=ids, skip_special_tokens=True)["prompt"]
    return Completion(text if isinstance(prompt, str) else [{"role": "assistant", "content": text}], ids)


def _as_openai(message: Any) -> Any:
    """A message of transformers as the API takes it. A dataset gives each message the keys of all others, with None."""
    if not isinstance(message, dict):
        return message
    own = {key: message[key] for key in _MESSAGE_KEYS if message.get(key) is not None}
    if message.get("thinking") is not None:
        own.setdefault("reasoning_content", message["thinking"])
    if own.get("role") == "tool":
        own.setdefault("tool_call_id", "")
    if isinstance(own.get("tool_calls"), list):
        own["tool_calls"] = [_with_encoded_arguments(call) for call in own["tool_calls"]]
    return own


def _with_encoded_arguments(call: Any) -> Any:
    function = call.get("function") if isinstance(call, dict) else None
    if not isinstance(function, dict) or not isinstance(function.get("arguments"), dict):
        return call
    return {**call, "function": {**function, "arguments": json.dumps(function["arguments"])}}
