"""Samples a completion of a task's `prompt`, in the form that TRL gives to reward functions."""

from __future__ import annotations

import dataclasses
import json
from typing import Any

from . import _images
from ._agent import Episode
from ._errors import Error, Notices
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
    # The prompt with the images that the model has seen, if it has seen any.
    prompt_with_images: list[Any] | None


def complete(node: Node, episode: Episode, notices: Notices) -> Completion:
    def post(path: str, **fields: Any) -> Any:
        return node.request(path, {"model": episode.model, **fields}, episode.api_key)

    def chat(prompt: list[Any], images: list[Any]) -> tuple[Any, list[Any] | None]:
        try:
            messages = _images.placed(prompt, images)
        except ValueError as error:
            raise BadPrompt(str(error)) from None
        try:
            response = post("/v1/chat/completions", messages=[_as_openai(message) for message in messages], return_token_ids=True)
        except Refused as error:
            # Released scripts train text-only models on datasets that have images too.
            if not images or error.code != "unsupported_parameter" or _images.has_parts(prompt):
                raise
            notices.add(f"the model gets the prompts without their images: {error}", "no images")
            return chat(prompt, [])
        return response, messages if _images.has_parts(messages) else None

    prompt, with_images = episode.task.get("prompt"), None
    if _images.names_files(episode.task):
        notices.add("paths and URLs in the columns `image` and `images` are not opened: give the rows PIL images")
    try:
        if isinstance(prompt, str):
            response = post("/v1/completions", prompt=prompt, return_token_ids=True)
        elif isinstance(prompt, list):
            response, with_images = chat(prompt, _images.of_task(episode.task))
        else:
            raise BadPrompt(f"expected a column `prompt` with a text or a list of messages, got {prompt!r:.80} among {list(episode.task)}")
    except Refused as error:
        if error.status in (400, 413):
            raise BadPrompt(str(error)) from None
        raise
    ids = response["choices"][0]["token_ids"]
    # The response's own text is parsed into reasoning and content, and cannot be put together again.
    text = post("/detokenize", tokens=ids, skip_special_tokens=True)["prompt"]
    return Completion(text if isinstance(prompt, str) else [{"role": "assistant", "content": text}], ids, with_images)


def _as_openai(message: Any) -> Any:
    """A message of transformers as the API takes it. A dataset gives each message the keys of all others, with None."""
    if not isinstance(message, dict):
        return message
    own = {key: message[key] for key in _MESSAGE_KEYS if message.get(key) is not None}
    if message.get("thinking") is not None:
        own.setdefault("reasoning_content", message["thinking"])
    if isinstance(own.get("content"), list):
        own["content"] = [_images.as_openai(part) for part in own["content"]]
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
