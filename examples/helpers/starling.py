"""Starling's side of an agent, in one file that needs nothing but Python 3.9. Copy it beside your agent.

    import starling

    def solve(episode):
        answer = episode.chat([{"role": "user", "content": episode.task["question"]}])
        return float(answer["content"] == episode.task["answer"])

    starling.run(solve)

The program then runs an episode as a process of its own or many as a worker, whichever the node asks for. `solve` returns
what docs/training/agents.md calls a reward: a number, a list with one for each turn, or a dict with one for each agent; or a pair of
it and a dict of metrics, which are numbers or booleans; or a `Result`. An exception after a completion counts against the
model, unless it is `starling.Unavailable`, which blames the environment. What `solve` prints is kept with the episode.

`starling.run(environment=Game)` needs no `solve`: the model plays a class with `reset` and `step` (see `Environment`).
`episode.use_tools(messages, [function])` lets the model call Python functions until it answers.

OpenAI's and Anthropic's SDKs, and coding agents like Claude Code, find the episode's model in their environment.
An existing agent with clients and a model of its own runs within `with episode.redirect():`. `solve` may be `async`.
"""

from __future__ import annotations

import base64
import collections
import contextlib
import contextvars
import dataclasses
import enum
import functools
import http.client
import importlib.util
import inspect
import io
import json
import os
import re
import sys
import threading
import time
import traceback
import types
import typing
import urllib.parse
import uuid
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Literal, Protocol

if typing.TYPE_CHECKING:
    import asyncio
    from concurrent.futures import Future

# An answer may wait for a server; the node ends what takes too long by itself.
_ANSWER_TIME_MAX_S = 3600
_TRIES = 4
# A default step has so many episodes. A sandbox allows twice as many connections, so idle ones never take them all.
_IDLE_CONNECTIONS_MAX = 128
# The node closes an idle connection after 75 s, which must not coincide with a request.
_CONNECTION_IDLE_MAX_S = 30
# The node takes in a request of this length at once, whether or not it needs the body.
_SHORT_REQUEST_BYTES_MAX = 4096
_TOKEN_LIMIT_CODES = ("episode_max_tokens", "episode_too_long", "context_length_exceeded")
_TOOL_TEXT_MAX = 1_000_000
_TOOL_IMAGE_BYTES_MAX = 16 << 20
# A step reports a limited number of metrics, and the reward functions need some of them.
_TOOLS_WITH_METRICS_MAX = 24
# Threads for `asyncio.to_thread`, whose default of a few would limit the concurrent episodes. They start on demand.
_THREADS_MAX = 1024
_MODEL_ROUTE = re.compile(r"/(chat/completions|completions|responses|messages|messages/count_tokens)$")
# A provider's keys and account must not reach the node, so other headers are left out.
_REDIRECTED_HEADERS = ("accept", "anthropic-beta", "anthropic-version", "idempotency-key", "user-agent", "x-stainless-retry-count")


class Unavailable(Exception):
    """An agent raises it if its environment, such as a simulator or a website, cannot be reached. The episode is run again."""


class ModelError(Exception):
    """`Episode.chat` raises it in an agent if the model's API refuses a request. It is not a `starling.Error`.

    `status` is the HTTP status, `code` is the error's code, such as `"episode_max_turns"`, and the message is the API's explanation.
    """

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"{status}: {text}")
        self.status = status
        self.code: str | None = None
        with contextlib.suppress(ValueError, LookupError, TypeError):
            self.code = json.loads(text)["error"]["code"]

    def __reduce__(self) -> tuple[Any, ...]:
        # A pool of processes hangs on an exception that cannot be unpickled.
        return type(self), (self.status, str(self).partition(": ")[2])


class Message(dict):
    """The model's message. `finish_reason` is "stop", "tool_calls", or "length" if the completion was truncated.

    It is an attribute and not a key, so the message can be sent back as it is.
    """

    finish_reason: str = ""


@dataclasses.dataclass(frozen=True)
class Result:
    """What an agent returns if it has more to say than a reward and metrics."""

    reward: float | list[float] | dict[str, Any] | None
    """A number, a list with one for each turn, or a dict with one for each agent.

    With `None`, an episode that reached a limit gets the job's `limit_reward`, and any other is unscored.
    """
    metrics: dict[str, float] = dataclasses.field(default_factory=dict)
    """Named numbers or booleans, whose means each step and evaluation reports."""
    end: Literal["done", "max_turns", "max_tokens", "context", "truncated"] | None = None
    """How the episode ended, if the node cannot know it, as with a turn limit of the agent's own."""
    mask: bool = False
    """Gives the episode no gradient. Its reward still counts in the mean."""


class Environment(Protocol):
    """A Gymnasium environment whose observations and actions are texts. A class needs only these two methods, and no base class.

    It may also have a `system_prompt`, a method `close`, and `actions`, the texts that are legal in the current turn.
    With `actions`, the model answers `{"action": …}` under a grammar, and `action_key` can name another key.
    """

    def reset(self, *, seed: int | None, options: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        """Gets the episode's `environment_seed` and its task, as far as it has these arguments, and returns `(observation, info)`."""

    def step(self, action: str) -> tuple[str, float, bool, bool, dict[str, Any]]:
        """Returns `(observation, reward, terminated, truncated, info)`. The episode reports `info["metrics"]`, if there are any."""


@dataclasses.dataclass(frozen=True)
class Tool:
    """A function with a definition of your own, for tools that have no type hints and docstring, such as those of an MCP server."""

    function: Callable[..., Any]
    """An ordinary or `async` function, which gets the model's arguments as keyword arguments."""
    definition: dict[str, Any]
    """Its `name`, its `description`, and the JSON schema of its `parameters`. With `"strict": True`, a grammar enforces that schema."""

    @staticmethod
    def of(function: Callable[..., Any]) -> Tool:
        """Derives the definition from the type hints and the Google-style docstring, as `transformers` does."""
        if not callable(function) or not hasattr(function, "__name__"):
            raise TypeError(f"tools: expected a function with a name, or a `starling.Tool`, got {function!r:.80}")
        try:
            return Tool(function, _tool_definition(function))
        except (TypeError, NameError, ValueError) as error:
            raise TypeError(f"the tool {function.__name__}: {error}") from None

    @staticmethod
    def of_methods(environment: object) -> list[Tool]:
        """The public methods of an object, except `reset` and `get_reward`, in alphabetical order."""
        names = [name for name, _ in inspect.getmembers(type(environment), inspect.isfunction)]
        return [Tool.of(getattr(environment, name)) for name in names if not name.startswith("_") and name not in ("reset", "get_reward")]

    @property
    def schema(self) -> dict[str, Any]:
        """The entry for the `tools` of a request or of a transcript."""
        return {"type": "function", "function": self.definition}


class _CutOff(str):
    """The end of a loop whose completion was cut off. A result does not report it, as only the node knows which limit did that."""


@dataclasses.dataclass
class ToolRun:
    """What `Episode.use_tools` returns."""

    messages: list[dict[str, Any]]
    """The model's messages and the tools' results. Append them to the conversation to continue it."""
    metrics: dict[str, float]
    """The numbers of calls and of failed calls, in total and for each tool."""
    end: Literal["max_turns", "max_tokens", "context", "truncated"] | None = None
    """The limit that stopped the loop, or `None` if the model answered without a call.

    It is `"truncated"` whichever limit cut off a completion. If you pass it on in a `Result`, the node records that limit.
    """

    @property
    def answer(self) -> str:
        """The text of the model's final answer; empty if a limit came first."""
        return "" if self.end else self.messages[-1]["content"] or ""


@dataclasses.dataclass(frozen=True)
class Episode:
    """One run of an agent: its task, and what an SDK needs to call the model."""

    task: dict
    """The task's row of the dataset."""
    base_url: str
    """The base URL for OpenAI's SDKs."""
    api_key: str
    """The API key, by which the node knows that a call belongs to this episode."""
    model: str
    """The model's name in requests."""
    seed: int = 0
    """A seed for the agent's own random numbers. It differs between the episodes of a group."""
    set: str = ""
    """The name of the task's set."""
    purpose: str = "train"
    """`"train"`, or `"eval"` in an evaluation."""
    environment_seed: int | None = None
    """A seed for the environment, which the episodes of a group share."""
    request_fields: dict[str, Any] = dataclasses.field(default_factory=dict)
    """The `chat_template_kwargs` and other fields that `starling.train` got. `chat` and `redirect` send them."""
    # The name under which a redirected agent calls the episode's model, once it has done so.
    _alias: dict[str, str] = dataclasses.field(default_factory=dict, repr=False, compare=False)

    @property
    def anthropic_base_url(self) -> str:
        """The base URL for Anthropic's SDKs."""
        return self.base_url[:-3] if self.base_url.endswith("/v1") else self.base_url

    def agent(self, name: str) -> Episode:
        """The same episode for an agent of this name, which may have a reward of its own."""
        return dataclasses.replace(self, api_key=f"{self.api_key.split('/')[0]}/{name}")

    def chat(self, messages: list[dict], **fields: Any) -> Message:
        """Requests one chat completion, and returns the model's message.

        Append that message to `messages` unchanged, so that the next call continues its tokens.
        `fields` are other fields of the request, such as `tools`. Sampling parameters are best left to the job.
        """
        body = {"model": self.model, "messages": messages, **_with_defaults(self, messages, fields)}
        choice = _request(self, "/chat/completions", json.dumps(body).encode())["choices"][0]
        message = Message(choice["message"])
        message.finish_reason = choice.get("finish_reason", "")
        return message

    @contextlib.contextmanager
    def redirect(self, *, exclude: Collection[str] = ()) -> Iterator[None]:
        """Within this block, calls of OpenAI's and Anthropic's APIs go to the episode, whichever client and address they have.

        The first model that they name stands for the episode's model. A second name is refused, unless it is one of the job's
        `roles`, or is in `exclude`, whose calls go to their own provider. So do all calls outside the block, such as a judge's.
        It covers clients on httpx, in the block's thread, its asyncio tasks and the work that it submits to a `ThreadPoolExecutor`.
        """
        if isinstance(exclude, str):
            raise TypeError(f"exclude: expected a list of model names, got {exclude!r}")
        with _redirect_lock:
            _intercept_clients()
        block = _Redirect(self, frozenset(exclude))
        _open_redirects.add(block)
        outer = _current_redirect.set(block)
        try:
            yield
        finally:
            _current_redirect.reset(outer)
            _open_redirects.discard(block)

    def messages(self) -> list[dict[str, Any]]:
        """The conversation of this agent's newest completion, which is its last message, whichever SDK and API requested it.

        The messages have the form of OpenAI's chat completions, with `tool_calls` and the tools' results.
        """
        messages = _request(self, "/episode")["messages"]
        if messages is None:
            raise ValueError("expected a conversation of at most 16 MiB as the episode's newest prompt, got plain text or a longer one")
        return messages

    def use_tools(
        self,
        messages: list[dict],
        tools: Sequence[Callable[..., Any] | Tool],
        *,
        max_tool_calling_iterations: int | None = None,
        tool_timeout: float | None = None,
        **fields: Any,
    ) -> ToolRun:
        """Requests completions and runs their tool calls, until the model answers without a call or reaches a limit.

        An unknown tool, invalid arguments and an exception become the call's result, and so does a call that takes longer than
        `tool_timeout` seconds. `fields` are other fields of the requests; a `tool_choice` applies only to the first one.
        """
        loop = _ToolLoop(_tools_by_name(tools), max_tool_calling_iterations, tool_timeout)
        later_fields = {name: value for name, value in fields.items() if name != "tool_choice"}
        return loop.run(lambda added: self.chat([*messages, *added], tools=loop.schemas, **(later_fields if added else fields)))

    def play(self, environment: Environment) -> Result:
        """Lets the model act in `environment` until that ends or the job's `episode.max_turns` is reached, and then closes it.

        The result has the turns' rewards. After a truncated answer or a token limit it has none, so that the episode gets
        the job's `limit_reward`: otherwise a model could escape negative rewards by writing too much.
        """
        try:
            return _play(self, environment)
        finally:
            if hasattr(environment, "close"):
                environment.close()


def _with_defaults(episode: Episode, messages: list[dict], fields: dict[str, Any]) -> dict[str, Any]:
    """The `fields` of one request, with those of the episode that it does not set."""
    defaults = dict(episode.request_fields)
    # A `tool_choice` that also applied after a tool's result would never let the model answer.
    if "tool_choice" in defaults and (not fields.get("tools") or any(message.get("role") == "tool" for message in messages[-1:])):
        del defaults["tool_choice"]
    merged = {**defaults, **fields}
    if "chat_template_kwargs" in defaults:
        merged["chat_template_kwargs"] = {**defaults["chat_template_kwargs"], **(fields.get("chat_template_kwargs") or {})}
    return merged


@dataclasses.dataclass(eq=False)
class _Redirect:
    """One `with episode.redirect()`."""

    episode: Episode
    exclude: frozenset[str]

    def __post_init__(self) -> None:
        self._known: list[str] = _request(self.episode, "/episode")["models"]

    def model_for(self, name: str) -> str:
        if name in self._known:
            return name
        first = self.episode._alias.setdefault("name", name)
        if name != first:
            raise LookupError(
                f"this episode's calls of {first!r} go to the model in training, and the agent also calls {name!r}. Leave that one to "
                f"its provider with `episode.redirect(exclude=[{name!r}])`, or let the job's `roles` say which model answers it"
            )
        return self.episode.model


# `None` in code that belongs to an episode but is outside a block, and unset in a thread that nobody has assigned.
_current_redirect: contextvars.ContextVar[_Redirect | None] = contextvars.ContextVar("starling_redirect")
_open_redirects: set[_Redirect] = set()
_redirect_lock = threading.Lock()


def _redirected(httpx: Any, request: Any) -> Any:
    """The request that the node gets in place of `request`, or `None` if that goes on as it is. A `LookupError` refuses it."""
    block = _current_redirect.get(None if threading.current_thread() is threading.main_thread() else ...)
    route = _MODEL_ROUTE.search(request.url.path)
    if block is None or (block is ... and not _open_redirects) or not route or request.method != "POST":
        return None
    try:
        body = json.loads(request.content)
        name = str(body["model"])
    except (ValueError, LookupError, TypeError, httpx.RequestNotRead):
        return None
    key = request.headers.get("x-api-key") or request.headers.get("authorization", "").removeprefix("Bearer ")
    candidates = list(_open_redirects) if block is ... else [block]
    if any(name in it.exclude or key.split("/")[0] == it.episode.api_key.split("/")[0] and name in it._known for it in candidates):
        return None
    if block is ... or block not in _open_redirects:
        raise LookupError(
            f"this call of {name!r} belongs to no open `episode.redirect()`. Make it from a `ThreadPoolExecutor` or from "
            "`threading.Thread(target=contextvars.copy_context().run, args=(function,))`, and let it end before the block does"
        )
    episode = block.episode
    body = {**_with_defaults(episode, body.get("messages") or [], body), "model": block.model_for(name)}
    headers = {header: request.headers[header] for header in _REDIRECTED_HEADERS if header in request.headers}
    # It has no timeout, since an answer may wait for a server.
    return httpx.Request("POST", episode.base_url + route[0], json=body, headers={**headers, "authorization": f"Bearer {episode.api_key}"})


def _intercept(httpx: Any) -> None:
    def refusal(request: Any, error: LookupError) -> Any:
        # SDKs would retry an exception, and report it as a failed connection.
        return httpx.Response(400, json={"error": {"type": "invalid_request_error", "message": f"starling: {error}"}}, request=request)

    def as_response_to(request: Any, response: Any) -> Any:
        # OpenAI's SDK reads in its own request's headers what it is to return.
        response.request = request
        return response

    def intercepted(client: Any, request: Any, **options: Any) -> Any:
        try:
            own = _redirected(httpx, request)
        except LookupError as error:
            return refusal(request, error)
        if own is None:
            return send(client, request, **options)
        return as_response_to(request, send(httpx.Client(**settings), own, stream=options.get("stream", False)))

    async def intercepted_async(client: Any, request: Any, **options: Any) -> Any:
        try:
            own = _redirected(httpx, request)
        except LookupError as error:
            return refusal(request, error)
        if own is None:
            return await send_async(client, request, **options)
        return as_response_to(request, await send_async(httpx.AsyncClient(**settings), own, stream=options.get("stream", False)))

    # The agent's client may have a proxy, its own authentication or another event loop, so each call gets a client of its own.
    limits = httpx.Limits(max_keepalive_connections=0)
    settings = {"trust_env": False, "timeout": None, "verify": httpx.create_ssl_context(), "limits": limits}
    send, send_async = httpx.Client.send, httpx.AsyncClient.send
    httpx.Client.send, httpx.AsyncClient.send = intercepted, intercepted_async


@functools.cache
def _intercept_clients() -> None:
    from concurrent.futures import ThreadPoolExecutor

    def submit_assigned(executor: Any, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        def assigned() -> Any:
            outer = _current_redirect.set(block)
            try:
                return function(*arguments, **keywords)
            finally:
                _current_redirect.reset(outer)

        if _current_redirect.get(...) is ... and threading.current_thread() is not threading.main_thread():
            return submit(executor, function, *arguments, **keywords)
        block = _current_redirect.get(None)
        return submit(executor, assigned)

    libraries = {importlib.import_module(name) for name in ("httpx", "httpx2") if importlib.util.find_spec(name)}
    if not libraries:
        raise ImportError("`episode.redirect()` needs an agent whose client uses httpx, as OpenAI's and Anthropic's SDKs do")
    for httpx in libraries:
        _intercept(httpx)
    submit = ThreadPoolExecutor.submit
    ThreadPoolExecutor.submit = submit_assigned  # type: ignore[method-assign,assignment]


def _is_gem(environment: object) -> bool:
    return any(kind.__module__ == "gem.core" for kind in type(environment).__mro__)


# GEM's environments seed and use the global random numbers, also when they are made. The lock keeps a group's levels equal.
_gem_lock = threading.Lock()


def _reset(environment: Environment, episode: Episode) -> Any:
    names = inspect.signature(environment.reset).parameters
    takes_all = any(it.kind is it.VAR_KEYWORD for it in names.values()) and not _is_gem(environment)
    arguments: dict[str, Any] = {"seed": episode.environment_seed, "options": episode.task}
    with _gem_lock if _is_gem(environment) else contextlib.nullcontext():
        return environment.reset(**{name: value for name, value in arguments.items() if takes_all or name in names})


def _play(episode: Episode, environment: Environment) -> Result:
    observation, info = _checked_tuple("reset", _reset(environment, episode), ["observation", "info"])
    system_prompt = getattr(environment, "system_prompt", None)
    messages = [{"role": "system", "content": system_prompt}] if system_prompt else []
    key = getattr(environment, "action_key", "action")
    rewards: list[float] = []
    metrics: dict[str, float] = {}
    while True:
        if not isinstance(observation, (str, list)):
            raise TypeError(f"observation: expected a text or a list of content parts, got {observation!r:.80}")
        if _is_gem(environment) and info.get("suffix"):
            observation = f"{observation}\n{info['suffix']}"
        messages.append({"role": "user", "content": observation})
        actions = getattr(environment, "actions", None)
        fields = {} if actions is None else {"response_format": _action_format(key, actions)}
        try:
            answer = episode.chat(messages, **fields)
        except ModelError as error:
            if error.code == "episode_max_turns":
                return Result(_episode_reward(rewards), metrics)
            # An overlong first prompt is a fault of the task, which its author has to see.
            if error.code in _TOKEN_LIMIT_CODES and rewards:
                return Result(None, metrics)
            raise
        if answer.finish_reason == "length":
            return Result(None, metrics, end="max_tokens")
        messages.append(answer)
        text = answer["content"] or ""
        action = text if actions is None else json.loads(text)[key]
        outcome = _checked_tuple("step", environment.step(action), ["observation", "reward", "terminated", "truncated", "info"])
        observation, reward, terminated, truncated, info = outcome
        rewards.append(float(reward))
        metrics.update(info.get("metrics", {}))
        if terminated or truncated:
            return Result(_episode_reward(rewards), metrics, end=None if terminated else "max_turns")


def _episode_reward(rewards: list[float]) -> float | list[float]:
    """A reward at the end alone is one number. As lists, equal successes of unequal lengths would still get advantages."""
    return rewards if any(rewards[:-1]) else sum(rewards)


def _checked_tuple(method: str, returned: Any, names: list[str]) -> tuple:
    if not isinstance(returned, tuple) or len(returned) != len(names) or not isinstance(returned[-1], dict):
        raise TypeError(f"{method}: expected it to return ({', '.join(names)}) with a dict as info, got {returned!r:.200}")
    return returned


def _action_format(key: str, actions: Any) -> dict:
    if not isinstance(actions, (list, tuple)) or not actions or not all(isinstance(action, str) for action in actions):
        raise TypeError(f"actions: expected a list of at least one text, or None, got {actions!r:.80}")
    schema = {"type": "object", "properties": {key: {"enum": actions}}, "required": [key], "additionalProperties": False}
    return {"type": "json_schema", "json_schema": {"name": "action", "strict": True, "schema": schema}}


def _environment_agent(environment: Callable[[], Environment]) -> Callable[[Episode], Result]:
    if not callable(environment):
        raise TypeError(f"environment: expected a class or a function that makes one for each episode, got {environment!r:.80}")
    may_be_gem = "gem" in sys.modules

    def play(episode: Episode) -> Result:
        with _gem_lock if may_be_gem else contextlib.nullcontext():
            made = environment()
        return episode.play(made)

    return play


_JSON_TYPES = {
    str: "string", int: "integer", float: "number", bool: "boolean", type(None): "null", list: "array", tuple: "array", dict: "object",
}


def _tool_definition(function: Callable[..., Any]) -> dict[str, Any]:
    docstring = inspect.getdoc(function)
    if not docstring:
        raise TypeError("expected a docstring that says what it does, got none")
    description, *rest = re.split(r"(Args|Returns|Raises):", docstring)
    sections = {title: text for title, text in zip(rest[::2], rest[1::2]) if text.lstrip(" ").startswith("\n")}
    descriptions = _argument_descriptions(sections.get("Args", ""))
    hints = typing.get_type_hints(function)
    parameters: dict[str, Any] = {"type": "object", "properties": {}}
    for name, parameter in inspect.signature(function).parameters.items():
        if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            raise TypeError(f"parameter `{name}`: expected one that can be passed by its name, got a {parameter.kind.description} one")
        if name not in hints:
            raise TypeError(f"parameter `{name}`: expected a type hint, got none")
        if name not in descriptions:
            raise TypeError(f"parameter `{name}`: expected a line `{name}: …` under `Args:` in the docstring, got none")
        schema = _hint_schema(name, hints[name])
        text, *choices = re.split(r"(?i)\(choices:(.*)\)$", descriptions[name].strip())
        if choices:
            schema["enum"] = [choice.strip() if isinstance(choice, str) else choice for choice in json.loads(choices[0])]
        parameters["properties"][name] = {**schema, "description": text.strip()}
        if parameter.default is parameter.empty:
            parameters.setdefault("required", []).append(name)
    definition: dict[str, Any] = {"name": function.__name__, "description": description.strip(), "parameters": parameters}
    # The result needs no type and no description.
    with contextlib.suppress(KeyError, TypeError):
        definition["return"] = _hint_schema("return", hints["return"])
        definition["return"]["description"] = sections["Returns"].strip()
    return definition


def _argument_descriptions(section: str) -> dict[str, str]:
    descriptions: dict[str, str] = {}
    name = ""
    indent = len(section)
    for line in filter(str.strip, section.splitlines()):
        entry = re.match(r"(\s*)(\w+)\s*(?:\(.*?\))?:(.*)", line)
        if entry and len(entry[1]) <= indent:
            indent = len(entry[1])
            name = entry[2]
            descriptions[name] = entry[3].strip()
        elif name:
            descriptions[name] += " " + line.strip()
    return descriptions


def _hint_schema(name: str, hint: Any) -> dict[str, Any]:
    kind = typing.get_origin(hint) or hint
    arguments = typing.get_args(hint)
    if hint is Any:
        return {}
    if kind is Literal or isinstance(hint, enum.EnumMeta):
        values = list(arguments) or [member.value for member in kind]
        names = list({_hint_schema(name, type(value))["type"]: None for value in values})
        return {"type": names[0] if len(names) == 1 else names, "enum": values}
    if kind in (typing.Union, getattr(types, "UnionType", typing.Union)):
        schema = _union_schema([_hint_schema(name, argument) for argument in arguments if argument is not type(None)])
        return {**schema, "nullable": True} if type(None) in arguments else schema
    if kind not in _JSON_TYPES:
        expected = "str, int, float, bool, a Literal, an Enum, or a list, tuple, dict or union of these"
        raise TypeError(f"parameter `{name}`: expected {expected}, got {hint!r}")
    schema = {"type": _JSON_TYPES[kind]}
    parts = [_hint_schema(name, argument) for argument in arguments if argument is not ...]
    if parts and kind is tuple and ... not in arguments:
        schema["prefixItems"] = parts
    elif parts:
        schema["additionalProperties" if kind is dict else "items"] = parts[-1]
    return schema


def _union_schema(parts: list[dict[str, Any]]) -> dict[str, Any]:
    if all(part == parts[0] for part in parts):
        return parts[0]
    if all(list(part) == ["type"] for part in parts):
        return {"type": sorted({part["type"] for part in parts})}
    return {"anyOf": parts}


def _tools_by_name(tools: Sequence[Callable[..., Any] | Tool]) -> dict[str, Tool]:
    if not isinstance(tools, (list, tuple)):
        raise TypeError(f"tools: expected a list of functions, got {tools!r:.80}")
    by_name: dict[str, Tool] = {}
    for given in tools:
        tool = given if isinstance(given, Tool) else Tool.of(given)
        if by_name.setdefault(tool.definition["name"], tool) is not tool:
            raise ValueError(f"tools: expected different names, got {tool.definition['name']} twice")
    return by_name


class _ToolLoop:
    """Alternates completions and tool calls in one conversation."""

    def __init__(self, tools: dict[str, Tool], iterations_max: int | None, timeout: float | None) -> None:
        self.schemas = [tool.schema for tool in tools.values()]
        self.has_abandoned_call = False
        self._tools = tools
        self._iterations_max = iterations_max
        self._timeout = timeout
        own = [f"tools/{name}/{what}" for name in list(tools)[:_TOOLS_WITH_METRICS_MAX] for what in ("calls", "failures")]
        self._metrics = dict.fromkeys(["tools/calls", "tools/failures", "tools/unknown", *own], 0.0)

    def run(self, chat: Callable[[list[dict[str, Any]]], Message]) -> ToolRun:
        """`chat` gets the messages that follow the prompt."""
        messages: list[dict[str, Any]] = []
        answer = chat(messages)
        iterations = 0
        while True:
            messages.append(answer)
            if answer.finish_reason == "length":
                return ToolRun(messages, self._metrics, typing.cast(Literal["truncated"], _CutOff("truncated")))
            if not answer.get("tool_calls"):
                return ToolRun(messages, self._metrics)
            if iterations == self._iterations_max:
                return ToolRun(messages, self._metrics, "max_turns")
            iterations += 1
            # All calls start before the first result is awaited, so that `async` tools run concurrently.
            started = [self._start(call["function"]) for call in answer["tool_calls"]]
            results = [self._result(call, *running) for call, running in zip(answer["tool_calls"], started)]
            try:
                answer = chat([*messages, *results])
            except Exception as error:
                code = getattr(error, "code", None)
                if code == "episode_max_turns":
                    return ToolRun([*messages, *results], self._metrics, "max_turns")
                # As in TRL, the episode is scored without the results that did not fit.
                if code in _TOKEN_LIMIT_CODES or getattr(error, "status", None) == 413:
                    return ToolRun(messages, self._metrics, "max_tokens" if code in _TOKEN_LIMIT_CODES[:2] else "context")
                raise
            messages += results

    def execute(self, name: str, call: Callable[[], None]) -> None:
        """Runs an ordinary function that has no timeout."""
        call()

    def report(self, name: str, error: BaseException) -> None:
        print(f"the call of {name} failed with {type(error).__name__}: {error!s:.300}", file=sys.stderr)

    def _start(self, function: dict[str, str]) -> tuple[Future[Any], float]:
        """Runs an ordinary function, or starts an `async` one. Returns its outcome and the time of its start."""
        from concurrent.futures import Future

        def call() -> None:
            try:
                if function["name"] not in self._tools:
                    raise ValueError(f"Tool {function['name']} not found.")
                outcome.set_result(self._tools[function["name"]].function(**_call_arguments(function["arguments"])))
            except (Exception, SystemExit) as error:  # The model's own code may call `exit`.
                outcome.set_exception(error)

        outcome: Future[Any] = Future()
        began = time.monotonic()
        if self._timeout is None:
            self.execute(function["name"], call)
        else:
            thread = threading.Thread(target=call, name="starling-tool", daemon=True)
            thread.start()
            thread.join(self._timeout)
        if outcome.done() and not outcome.exception() and inspect.isawaitable(outcome.result()):
            return _in_event_loop(outcome.result(), self._timeout), began
        return outcome, began

    def _result(self, call: dict[str, Any], outcome: Future[Any], began: float) -> dict[str, Any]:
        from concurrent.futures import wait

        name = call["function"]["name"]
        counted = ["tools/calls", f"tools/{name}/calls" if name in self._tools else "tools/unknown"]
        try:
            left = None if self._timeout is None else max(0, began + self._timeout - time.monotonic())
            if not wait([outcome], left).done or outcome.cancelled():
                self.has_abandoned_call = True
                raise TimeoutError(f"Tool {name} did not return within {self._timeout} seconds.")
            content = _tool_content(outcome.result())
        except Unavailable:
            raise
        except (Exception, SystemExit) as error:
            self.report(name, error)
            counted += ["tools/failures", f"tools/{name}/failures"]
            content = str({"error": str(error)[:_TOOL_TEXT_MAX]})
        for metric in self._metrics.keys() & counted:
            self._metrics[metric] += 1
        return {"role": "tool", "name": name, "content": content, "tool_call_id": call["id"]}


def _call_arguments(text: str) -> dict[str, Any]:
    with contextlib.suppress(ValueError, RecursionError):
        if isinstance(arguments := json.loads(text or "{}"), dict):
            return arguments
    raise ValueError(f"Expected the arguments as a JSON object, got {text:.200}")


def _tool_content(result: Any) -> str | list[dict[str, Any]]:
    """A list of text and image parts stays a list, and any other result becomes its `str`."""
    parts = result if isinstance(result, list) else []
    if not parts or not all(isinstance(part, dict) and part.get("type") in part.keys() & {"text", "image"} for part in parts):
        return _tool_text(result)
    return [_tool_image(part["image"]) if part["type"] == "image" else {"type": "text", "text": _tool_text(part["text"])} for part in parts]


def _tool_text(result: Any) -> str:
    text = str(result)
    if len(text) > _TOOL_TEXT_MAX:
        raise ValueError(f"Expected a result of at most {_TOOL_TEXT_MAX} characters, got {len(text)}.")
    # File names and the output of programs may have lone surrogates, which are not valid in JSON.
    return text.encode(errors="backslashreplace").decode()


def _tool_image(image: Any) -> dict[str, Any]:
    if not hasattr(image, "convert"):
        raise TypeError(f"Expected a PIL image in the result, got {type(image).__name__}.")
    file = io.BytesIO()
    image.convert("RGB").save(file, "PNG")
    if file.tell() > _TOOL_IMAGE_BYTES_MAX:
        raise ValueError(f"Expected an image of at most {_TOOL_IMAGE_BYTES_MAX} bytes as PNG, got {file.tell()}.")
    return {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"}}


_event_loop_lock = threading.Lock()


@functools.cache
def _event_loop() -> asyncio.AbstractEventLoop:
    """A notebook's own loop is blocked while a cell runs. One loop serves all episodes, as async clients are bound to their first."""
    # An agent may start once for each episode, and most do not need these modules.
    import asyncio
    from concurrent.futures import ThreadPoolExecutor

    loop = asyncio.new_event_loop()
    loop.set_default_executor(ThreadPoolExecutor(_THREADS_MAX))
    threading.Thread(target=loop.run_forever, name="starling-asyncio", daemon=True).start()
    return loop


def _in_event_loop(awaitable: Any, timeout: float | None = None) -> Future[Any]:
    """Starts `awaitable`, and cancels it after `timeout` seconds."""
    import asyncio

    async def result() -> Any:
        try:
            return await awaitable
        except SystemExit as error:  # It would end the loop, which all episodes share.
            raise RuntimeError(f"exit({error.code!r})") from error

    with _event_loop_lock:
        loop = _event_loop()
    future = asyncio.run_coroutine_threadsafe(result(), loop)
    if timeout is not None:
        loop.call_soon_threadsafe(loop.call_later, timeout, future.cancel)
    return future


class _Connection:
    """An HTTP connection that later requests of its `owner` use again. It never repeats a request, and uses no proxy."""

    # Each operation of a deque is atomic, so there is no lock that a fork could inherit. A connection that it drops closes itself.
    idle: collections.deque[_Connection] = collections.deque(maxlen=_IDLE_CONNECTIONS_MAX)

    def __init__(self, owner: object, url: str, default_key: str = "") -> None:
        parts = urllib.parse.urlsplit(url)
        self._http = (http.client.HTTPSConnection if parts.scheme == "https" else http.client.HTTPConnection)(parts.netloc)
        self._owner, self._prefix, self._default_key = owner, parts.path, default_key
        self._used = time.monotonic()

    def __del__(self) -> None:
        if hasattr(self, "_http"):
            self._http.close()

    @classmethod
    def kept(cls, owner: object) -> _Connection | None:
        """Takes an idle connection that the node has not closed."""
        for connection in reversed(cls.idle.copy()):
            if connection._owner != owner:
                continue
            # Another thread may have taken it, and the node may have reset it.
            with contextlib.suppress(ValueError, OSError):
                cls.idle.remove(connection)
                connection._http.sock.setblocking(False)
                try:
                    connection._http.sock.recv(1)
                except BlockingIOError:
                    if time.monotonic() - connection._used < _CONNECTION_IDLE_MAX_S:
                        return connection
        return None

    def request(
        self, path: str, body: bytes | None, key: str | None, timeout_s: float, headers: dict[str, str] | None = None
    ) -> tuple[http.client.HTTPResponse, bytes]:
        """Posts `body`, or gets `path` if there is none. Afterwards the connection belongs to the next caller of `kept`."""
        headers = {"Authorization": f"Bearer {key or self._default_key}", "Content-Type": "application/json", **(headers or {})}
        # Head and body go in one write, because the node closes a connection on which it has answered before the body came.
        parts: list[bytes] = []
        self._http.send = parts.append  # type: ignore[method-assign,assignment]
        try:
            self._http.request("GET" if body is None else "POST", self._prefix + path, body, headers)
            if self._http.sock is None:
                self._http.timeout = timeout_s
                self._http.connect()
            self._http.sock.settimeout(timeout_s)
            self._http.sock.sendall(b"".join(parts))
            response = self._http.getresponse()
            content = response.read()
        except BaseException:
            self._http.close()
            raise
        may_be_unread = response.status >= 400 and sum(map(len, parts)) > _SHORT_REQUEST_BYTES_MAX
        parts.clear()
        if not response.will_close and not may_be_unread:
            self._used = time.monotonic()
            self.idle.append(self)
        return response, content


if sys.platform != "win32":
    # Two processes on one connection would read each other's responses.
    os.register_at_fork(after_in_child=_Connection.idle.clear)


def _request(episode: Episode, path: str, body: bytes | None = None) -> Any:
    # A repetition gets the first one's answer.
    headers = {} if body is None else {"Idempotency-Key": str(uuid.uuid4())}
    for tried in range(1, _TRIES + 1):
        pause_s = 0.25 * 2**tried
        try:
            connection = _Connection.kept(episode.base_url) or _Connection(episode.base_url, episode.base_url)
            response, content = connection.request(path, body, episode.api_key, _ANSWER_TIME_MAX_S, headers)
            if response.status < 300:
                return json.loads(content)
            if tried == _TRIES or (response.status < 500 and response.status not in (408, 429)):
                raise ModelError(response.status, content.decode(errors="replace"))
            pause_s = float(response.headers.get("Retry-After") or pause_s)
        except OSError:
            if tried == _TRIES:
                raise
        time.sleep(pause_s)
    raise AssertionError("the last try returns or raises")


def _result_fields(returned: Any) -> dict:
    """What an agent returned, as the fields that the node takes."""
    if not isinstance(returned, Result):
        reward, metrics = returned if isinstance(returned, tuple) else (returned, {})
        return {"reward": reward, "metrics": metrics}
    fields: dict = {"reward": returned.reward, "metrics": returned.metrics}
    if returned.reward is None:
        fields.update(reward=0, unscored=True)
    if returned.end and not isinstance(returned.end, _CutOff):
        fields["end"] = returned.end
    if returned.mask:
        fields["mask"] = True
    return fields


def _result(solve: Callable[[Episode], Any], episode: Episode) -> dict:
    """The result line of one episode, without its id."""
    try:
        # Results alone go to standard output; what the agent and its libraries print goes beside.
        with contextlib.redirect_stdout(sys.stderr):
            _current_redirect.set(None)
            returned = solve(episode)
            fields = _result_fields(_in_event_loop(returned).result() if inspect.isawaitable(returned) else returned)
        # NumPy's numbers are none for JSON.
        return json.loads(json.dumps(fields, default=float))
    except Exception as error:  # it costs this episode; a worker goes on
        traceback.print_exc()
        fault = {"fault": "environment"} if isinstance(error, Unavailable) else {}
        return {"error": f"{type(error).__name__}: {error}{_place(error)}", **fault}


def _place(error: Exception) -> str:
    """The agent's own line that failed, in the words that its leader shows."""
    folder, helper = os.path.dirname(os.path.abspath(sys.argv[0])), os.path.abspath(__file__)
    places = [(os.path.abspath(frame.filename), frame.lineno) for frame in traceback.extract_tb(error.__traceback__)]
    own = [(path, line) for path, line in places if os.path.dirname(path) == folder and path != helper]
    return f" ({os.path.basename(own[-1][0])}, line {own[-1][1]})" if own else ""


def _sdk_variables(episode: Episode, given: set[str]) -> dict[str, str]:
    """What SDKs and coding agents look for. A process has it from the node; a worker lives longer than an episode."""
    env: dict[str, str] = {}
    # Where --agent-env gives a way to one of the APIs, it leads to another service.
    if not given & {"OPENAI_BASE_URL", "OPENAI_API_KEY"}:
        env.update(OPENAI_BASE_URL=episode.base_url, OPENAI_API_KEY=episode.api_key)
    if not given & {"ANTHROPIC_BASE_URL", "ANTHROPIC_API_KEY", "ANTHROPIC_AUTH_TOKEN", "CLAUDE_CODE_OAUTH_TOKEN"}:
        env.update(ANTHROPIC_BASE_URL=episode.anthropic_base_url, ANTHROPIC_API_KEY=episode.api_key)
        for which in ("", "DEFAULT_FABLE_", "DEFAULT_OPUS_", "DEFAULT_SONNET_", "DEFAULT_HAIKU_"):
            env[f"ANTHROPIC_{which}MODEL"] = episode.model
    return {name: value for name, value in env.items() if name not in given}


def run(
    solve: Callable[[Episode], Any] | None = None,
    *,
    environment: Callable[[], Environment] | None = None,
    job: str | None = None,
    data: str | os.PathLike[str] | None = None,
) -> None:
    """Runs the episodes that the node sends, with `solve`, which may be `async`, or each in a new `environment()`.

    With `job`, a name or an id, you start the program yourself, and it runs that job's episodes through the node on `data`.
    That needs the whole package.
    """
    if job is not None and (solve is None) != (environment is None):
        if not __package__:
            raise ImportError("job: expected the package from the wheel starling-mesh, got a copy of this one file")
        attach = sys.modules[__package__].attach
        attach(job, agent=solve, environment=environment, reward_weights=None, change_functions=True, data=data).wait()
        return
    if solve is None:
        if environment is None:
            raise TypeError("expected either `solve` or `environment`, got neither")
        solve = _environment_agent(environment)
    elif environment is not None:
        raise TypeError("expected either `solve` or `environment`, got both")
    # The node writes UTF-8, whereas Python on Windows would decode a legacy code page.
    with contextlib.suppress(AttributeError, OSError):
        sys.stdin.reconfigure(encoding="utf-8")  # type: ignore[union-attr]
    if "STARLING_MODEL" in os.environ:
        env = os.environ
        episode = Episode(
            task=json.loads(sys.stdin.readline()),
            base_url=env["OPENAI_BASE_URL"].rstrip("/"),
            api_key=env["OPENAI_API_KEY"],
            model=env["STARLING_MODEL"],
            seed=int(env.get("STARLING_SEED", 0)),
            set=env.get("STARLING_SET", ""),
            purpose=env.get("STARLING_PURPOSE", "train"),
            environment_seed=int(env["STARLING_ENVIRONMENT_SEED"]) if "STARLING_ENVIRONMENT_SEED" in env else None,
        )
        print(json.dumps(_result(solve, episode)), flush=True)
        return
    names, given = {field.name for field in dataclasses.fields(Episode)}, set(os.environ)
    for line in sys.stdin:
        start = json.loads(line)
        episode = Episode(**{name: value for name, value in start.items() if name in names})
        os.environ.update(_sdk_variables(episode, given))
        print(json.dumps({"episode": start["episode"], **_result(solve, episode)}), flush=True)
