"""Starling's side of an agent, in one file that needs nothing but Python 3.9. Copy it beside your agent.

    import starling

    def solve(episode):
        answer = episode.chat([{"role": "user", "content": episode.task["question"]}])
        return float(answer["content"] == episode.task["answer"])

    starling.run(solve)

The program then runs an episode as a process of its own or many as a worker, whichever the node asks for. `solve` returns
what docs/training/agents.md calls a reward: a number, a list with one for each turn, or a dict with one for each agent; or a pair of
it and a dict of metrics, which are numbers or booleans; or a `Result`. After an exception the episode is run again, unless it had
reached a limit; `starling.Unavailable` says that the environment is to blame. What `solve` prints is kept with the episode.

`starling.run(environment=Game)` needs no `solve`: the model plays a class with `reset` and `step` (see `Environment`).

OpenAI's and Anthropic's SDKs, and coding agents like Claude Code, find the episode's model in their environment.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import sys
import time
import traceback
import urllib.error
import urllib.request
import uuid
from collections.abc import Callable
from typing import Any, Literal, Protocol

# An answer may wait for a server; the node ends what takes too long by itself.
_ANSWER_TIME_MAX_S = 3600
_TRIES = 4
_TOKEN_LIMIT_CODES = ("episode_max_tokens", "episode_too_long", "context_length_exceeded")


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
        """Gets the episode's `environment_seed` and its task, and returns `(observation, info)`."""

    def step(self, action: str) -> tuple[str, float, bool, bool, dict[str, Any]]:
        """Returns `(observation, reward, terminated, truncated, info)`. The episode reports `info["metrics"]`, if there are any."""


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
    """A seed for the environment, which the episodes of a group share. It is `None` on a node of release 0.4.0 or older."""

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
        request = urllib.request.Request(
            f"{self.base_url}/chat/completions",
            json.dumps({"model": self.model, "messages": messages, **fields}).encode(),
            {
                "Authorization": f"Bearer {self.api_key}",
                "Content-Type": "application/json",
                # A repetition gets the first one's answer.
                "Idempotency-Key": str(uuid.uuid4()),
            },
        )
        choice = json.loads(_post(request))["choices"][0]
        message = Message(choice["message"])
        message.finish_reason = choice.get("finish_reason", "")
        return message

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


def _play(episode: Episode, environment: Environment) -> Result:
    start = environment.reset(seed=episode.environment_seed, options=episode.task)
    observation, _ = _checked_tuple("reset", start, ["observation", "info"])
    system_prompt = getattr(environment, "system_prompt", None)
    messages = [{"role": "system", "content": system_prompt}] if system_prompt else []
    key = getattr(environment, "action_key", "action")
    rewards: list[float] = []
    metrics: dict[str, float] = {}
    while True:
        if not isinstance(observation, (str, list)):
            raise TypeError(f"observation: expected a text or a list of content parts, got {observation!r:.80}")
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
    return lambda episode: episode.play(environment())


def _post(request: urllib.request.Request) -> bytes:
    for tried in range(1, _TRIES + 1):
        pause_s = 0.25 * 2**tried
        try:
            with urllib.request.urlopen(request, timeout=_ANSWER_TIME_MAX_S) as answer:
                return answer.read()
        except urllib.error.HTTPError as error:
            text = error.read().decode(errors="replace")
            if tried == _TRIES or (error.code < 500 and error.code not in (408, 429)):
                raise ModelError(error.code, text) from None
            pause_s = float(error.headers.get("Retry-After") or pause_s)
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
    if returned.end:
        fields["end"] = returned.end
    if returned.mask:
        fields["mask"] = True
    return fields


def _result(solve: Callable[[Episode], Any], episode: Episode) -> dict:
    """The result line of one episode, without its id."""
    try:
        # Results alone go to standard output; what the agent and its libraries print goes beside.
        with contextlib.redirect_stdout(sys.stderr):
            fields = _result_fields(solve(episode))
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


def run(solve: Callable[[Episode], Any] | None = None, *, environment: Callable[[], Environment] | None = None) -> None:
    """Runs the episodes that the node sends, with `solve` or each in a new `environment()`, and returns after the last one."""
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
