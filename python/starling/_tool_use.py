"""TRL's `tools` and `environment_factory`: samples a completion with its tool calls, in the form that reward functions get."""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import queue
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import CancelledError
from typing import Any, Union

from . import _images
from ._agent import _TOOLS_WITH_METRICS_MAX, Episode, Message, Tool, Unavailable, _call_arguments, _in_event_loop, _ToolLoop, _tools_by_name
from ._calls import Calls
from ._columns import name_in, prompt_of
from ._completions import BadPrompt, Completion, Conversation
from ._errors import EpisodeError, Notices, notify
from ._node import Node, Refused

Tools = Sequence[Union[Callable[..., Any], Tool]]
EnvironmentFactory = Union[Callable[[], Any], Mapping[str, Callable[[], Any]]]

# The prompt of a row that has none. The environment's `reset` adds the task to it.
EMPTY_PROMPT = [{"role": "user", "content": ""}]


class _Pool:
    """The idle environments of one factory. They are reused, because one may hold a container or a connection."""

    def __init__(self, factory: Callable[[], Any], functions: Tools) -> None:
        if not callable(factory):
            raise TypeError(f"environment_factory: expected a class or a function that makes an environment, got {factory!r:.80}")
        first = factory()
        self.factory = factory
        self.kind = type(first)
        if not callable(getattr(first, "reset", None)):
            raise TypeError(f"environment_factory: expected a method `reset` in {self.kind.__name__}, got none")
        # The tools themselves would keep the first environment alive after it was replaced.
        self.schemas = {name: tool.schema for name, tool in _tools_by_name([*functions, *Tool.of_methods(first)]).items()}
        self.idle: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self.idle.put(first)


class ToolUse:
    def __init__(
        self, tools: Tools, factory: EnvironmentFactory | None, iterations_max: int | None, timeout: float | None, concurrency: int
    ) -> None:
        if iterations_max is not None and (not isinstance(iterations_max, int) or iterations_max < 0):
            raise ValueError(f"max_tool_calling_iterations: expected an integer of at least 0, or None, got {iterations_max!r}")
        if timeout is not None and not (isinstance(timeout, (int, float)) and 0 < timeout <= threading.TIMEOUT_MAX):
            raise ValueError(f"tool_timeout: expected a positive number of seconds, or None, got {timeout!r}")
        self.iterations_max = iterations_max
        self.timeout = timeout
        self.notices = Notices()
        self._calling = threading.Semaphore(concurrency)
        self._functions = _tools_by_name(tools)
        self._has_named_pools = isinstance(factory, Mapping)
        factories = factory if isinstance(factory, Mapping) else {} if factory is None else {"": factory}
        self._pools = {name: _Pool(make, tools) for name, make in factories.items()}
        self.has_environments = bool(self._pools)
        everywhere = {name: tool.schema for name, tool in self._functions.items()}
        for pool in self._pools.values():
            everywhere.update(pool.schemas)
        self.schemas = list(everywhere.values())
        if len(everywhere) > _TOOLS_WITH_METRICS_MAX:
            notify(f"only the first {_TOOLS_WITH_METRICS_MAX} tools get metrics of their own; the totals count all {len(everywhere)}")

    def rewarding_classes(self) -> list[type]:
        """The classes of the environments that have a `get_reward`."""
        return list({pool.kind: None for pool in self._pools.values() if hasattr(pool.kind, "get_reward")})

    def complete(self, node: Node, calls: Calls, episode: Episode, after_scoring: contextlib.ExitStack) -> Completion:
        prompt = self._prompt(episode.task)
        if not self._pools:
            return self._converse(node, calls, episode, prompt, _ScriptLoop(self, calls, self._functions), None)
        pool, row = self._pool_and_row(episode.task)
        try:
            environment = pool.idle.get_nowait()
        except queue.Empty:
            environment = call_of_user(calls, "environment_factory", pool.factory)
        observation = call_of_user(calls, f"{pool.kind.__name__}.reset", functools.partial(_reset, environment, row))
        loop = _ScriptLoop(self, calls, _tools_by_name([*self._functions.values(), *Tool.of_methods(environment)]))

        def reuse() -> None:
            # An abandoned call may still change its environment.
            if not (loop.has_abandoned_call or calls.has_abandoned_call or calls.is_closed):
                pool.idle.put(environment)

        try:
            completion = self._converse(node, calls, episode, _with_observation(prompt, observation), loop, environment)
        except (BadPrompt, Refused):
            # The environment is not to blame for these. After any other failure its connection may be broken.
            reuse()
            raise
        after_scoring.callback(reuse)
        return completion

    def prompt_after_reset(self, task: dict[str, Any]) -> list[Any]:
        """The prompt with which an episode of `task` would begin. It must not be called while episodes run."""
        prompt = self._prompt(task)
        pool, row = self._pool_and_row(task)
        environment = pool.idle.get_nowait()
        observation = _reset(environment, row)
        if inspect.isawaitable(observation):
            observation = _in_event_loop(observation).result()
        pool.idle.put(environment)
        return _with_observation(prompt, observation)

    def _prompt(self, task: dict[str, Any]) -> list[Any]:
        prompt = prompt_of(task, EMPTY_PROMPT if self._pools else None)
        if not isinstance(prompt, list) or not prompt:
            raise EpisodeError(f"with tools, expected a column `prompt` with a list of messages, got {prompt!r:.80}")
        return prompt

    def _pool_and_row(self, task: dict[str, Any]) -> tuple[_Pool, dict[str, Any]]:
        """The pool of the task's environment, and the arguments of its `reset`."""
        row = _images.decoded(copy.deepcopy(task))
        name = row.pop(name_in(row, "environment"), None) if self._has_named_pools else ""
        if name not in self._pools:
            raise EpisodeError(f"expected a column `environment` with one of {list(self._pools)}, got {name!r:.80}")
        return self._pools[name], row

    def _converse(self, node: Node, calls: Calls, episode: Episode, prompt: list[Any], loop: _ToolLoop, environment: Any) -> Completion:
        conversation = Conversation(node, episode, prompt, tools=loop.schemas)

        # More completions may be sampled at once than the user's tools expect calls.
        def chat(added: list[dict[str, Any]]) -> Message:
            calling.close()
            answer = conversation.chat(added)
            if answer.get("tool_calls") and not self.has_environments:
                calling.enter_context(calls.slot(self._calling))
            return answer

        with contextlib.ExitStack() as calling:
            run = loop.run(chat)
        return Completion([_as_in_trl(message) for message in run.messages], conversation.ids, conversation.prompt, run, environment)


class _ScriptLoop(_ToolLoop):
    """TRL calls tools one at a time on the main thread, so they may use signals and redirect the output."""

    def __init__(self, use: ToolUse, calls: Calls, tools: dict[str, Tool]) -> None:
        super().__init__(tools, use.iterations_max, use.timeout)
        self._calls = calls
        self._notices = use.notices

    def execute(self, name: str, call: Callable[[], None]) -> None:
        self._calls.tool_in_caller(name, call)

    def report(self, name: str, error: BaseException) -> None:
        kind = type(error).__name__
        notice = f"a call of the tool `{name:.80}` failed, and the model gets the error as its result: {kind}: {error!s:.300}"
        self._notices.add(notice, f"{name} {kind}" if name in self._tools else "unknown tool")


def call_of_user(calls: Calls, name: str, function: Callable[[], Any]) -> Any:
    """Calls an ordinary or `async` function whose exception stops the script."""
    try:
        return calls.awaited(calls.in_caller(function))
    except (Unavailable, CancelledError):
        raise
    except Exception as error:
        raise EpisodeError(f"{name} raised {type(error).__name__}: {error}") from error


def _reset(environment: Any, row: dict[str, Any]) -> Any:
    try:
        inspect.signature(environment.reset).bind_partial(id=None)
    except TypeError:
        # The node gives each row an id, which a method for TRL does not expect.
        row.pop("id", None)
    return environment.reset(**row)


def _with_observation(prompt: list[Any], observation: Any) -> list[Any]:
    def parts(content: Any) -> list[Any]:
        listed = [{"type": "text", "text": content}] if isinstance(content, str) else content
        return [{**part, "image": image} if (image := _images.encoded(part.get("image"), notify)) else part for part in listed]

    if observation is None:
        return prompt
    if not isinstance(observation, (str, list)):
        raise EpisodeError(f"reset: expected it to return None, a text or a list of content parts, got {observation!r:.80}")
    *earlier, last = prompt
    are_texts = isinstance(observation, str) and isinstance(last["content"], str)
    return [*earlier, {**last, "content": last["content"] + observation if are_texts else parts(last["content"]) + parts(observation)}]


def _as_in_trl(message: dict[str, Any]) -> dict[str, Any]:
    """TRL's messages have no ids, arguments as dicts, and PIL images."""
    content = message["content"] or ""
    if message["role"] == "tool":
        content = content if isinstance(content, str) else [_images.from_openai(part) for part in content]
        return {"role": "tool", "name": message["name"], "content": content}
    own: dict[str, Any] = {"role": "assistant", "content": content.rstrip() if message.get("tool_calls") else content}
    if message.get("reasoning_content"):
        own["reasoning_content"] = message["reasoning_content"]
    for call in message.get("tool_calls") or ():
        function = call["function"]
        try:
            arguments = _call_arguments(function["arguments"])
        except ValueError:
            # Reward functions rely on a dict. In TRL, too, a call that cannot be parsed is a part of the text.
            own["content"] += function["name"] + function["arguments"]
        else:
            own.setdefault("tool_calls", []).append({"type": "function", "function": {"name": function["name"], "arguments": arguments}})
    return own
