"""Samples a completion of a task's `prompt`, in the form that TRL gives to reward functions."""

from __future__ import annotations

import dataclasses
import json
from typing import Any

from . import _images
from ._agent import Episode, Message, ToolRun, _with_defaults
from ._columns import prompt_of
from ._errors import EpisodeError, Error, Notices
from ._node import Node, Refused

# The submission names a message's other keys.
_MESSAGE_KEYS = ("role", "content", "name", "reasoning_content", "reasoning", "tool_calls", "tool_call_id")
# Fields that only a request with messages can have.
_CHAT_FIELDS = ("response_format", "reasoning_effort", "tool_choice", "parallel_tool_calls")


class BadPrompt(Error):
    """The model cannot take this row's prompt, however often it is tried."""


@dataclasses.dataclass(frozen=True)
class Completion:
    """`value` is a text for a text, and a list of messages for a conversation."""

    value: str | list[dict[str, Any]]
    ids: list[int]
    # As the model has seen it, so with its images.
    prompt: str | list[Any]
    tool_run: ToolRun | None = None
    environment: Any = None


class Conversation:
    """Requests the completions that follow one prompt, and collects their tokens."""

    def __init__(self, node: Node, episode: Episode, prompt: list[Any], **fields: Any) -> None:
        self._node = node
        self._episode = episode
        self._fields = fields
        self._images = _images.of_task(episode.task)
        self._tokens: list[int] = []
        # The tokens after the prompt, with those of tool results.
        self.ids: list[int] = []
        try:
            self.prompt = _images.placed(prompt, self._images)
        except ValueError as error:
            raise BadPrompt(str(error)) from None

    def chat(self, added: list[dict[str, Any]]) -> Message:
        messages = [_as_openai(message) for message in [*self.prompt, *added]]
        fields = _with_defaults(self._episode, messages, self._fields)
        try:
            response = _post(self._node, self._episode, "/v1/chat/completions", messages=messages, return_token_ids=True, **fields)
        except Refused as error:
            if added or error.status not in (400, 413):
                raise
            if self._images and error.code == "unsupported_parameter":
                column = _images.column_of(self._episode.task)
                raise BadPrompt(f"the model cannot take the images in the column `{column}`: {error}") from None
            raise BadPrompt(str(error)) from None
        (choice,) = response["choices"]
        tokens = response["prompt_token_ids"] + choice["token_ids"]
        continues = added and tokens[: len(self._tokens)] == self._tokens
        self.ids += tokens[len(self._tokens) :] if continues else choice["token_ids"]
        self._tokens = tokens
        message = Message(choice["message"])
        message.finish_reason = choice["finish_reason"]
        return message


def _post(node: Node, episode: Episode, path: str, **fields: Any) -> Any:
    return node.request(path, {"model": episode.model, **fields}, episode.api_key)


def complete(node: Node, episode: Episode, notices: Notices) -> Completion:
    def text_of(ids: list[int]) -> str:
        # The response's own text is parsed into reasoning and content, and cannot be put together again.
        return _post(node, episode, "/detokenize", tokens=ids, skip_special_tokens=True)["prompt"]

    prompt = prompt_of(episode.task)
    if isinstance(prompt, list):
        conversation = Conversation(node, episode, prompt)
        conversation.chat([])
        return Completion([{"role": "assistant", "content": text_of(conversation.ids)}], conversation.ids, conversation.prompt)
    if not isinstance(prompt, str):
        raise BadPrompt(f"expected a column `prompt` with a text or a list of messages, got {prompt!r:.80} among {list(episode.task)}")
    if column := _images.column_of(episode.task):
        raise BadPrompt(f"with images in the column `{column}`, expected a list of messages as `prompt`, got a text")
    fields = dict(episode.request_fields)
    if fields.pop("chat_template_kwargs", None):
        notices.add("`chat_template_kwargs` has no effect on a prompt that is a text, which gets no chat template")
    if unusable := [name for name in _CHAT_FIELDS if name in fields]:
        raise EpisodeError(f"with {unusable[0]!r} in `generation_kwargs`, expected a `prompt` that is a list of messages, got a text")
    try:
        ids = _post(node, episode, "/v1/completions", prompt=prompt, return_token_ids=True, **fields)["choices"][0]["token_ids"]
    except Refused as error:
        if error.status in (400, 413):
            raise BadPrompt(str(error)) from None
        raise
    return Completion(text_of(ids), ids, prompt)


def _as_openai(message: Any) -> Any:
    """A message of transformers as the API takes it. A dataset gives each message the keys of all others, with None."""
    if not isinstance(message, dict):
        return message
    own = {key: message[key] for key in _MESSAGE_KEYS if message.get(key) is not None}
    if message.get("thinking") is not None:
        own.setdefault("reasoning_content", message["thinking"])
    if isinstance(own.get("content"), list):
        own["content"] = [_images.as_openai(part) for part in own["content"]]
    if isinstance(own.get("role"), str):
        own["role"] = own["role"].lower()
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
