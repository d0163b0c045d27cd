"""Starling's side of an agent, in one file that needs nothing but Python 3.9. Copy it beside your agent.

    import starling

    def solve(episode):
        answer = episode.chat([{"role": "user", "content": episode.task["question"]}])
        return float(answer["content"] == episode.task["answer"])

    starling.run(solve)

The program then runs an episode as a process of its own or many as a worker, whichever the node asks for. `solve` returns
what docs/training/agents.md calls a reward: a number, a list with one for each turn, or a dict with one for each agent; or a pair of
it and a dict of metrics, which are numbers or booleans. An exception costs the episode, which is then run again;
`starling.Unavailable` says that the environment is to blame. What `solve` prints is kept with the episode.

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
from typing import Any

# An answer may wait for a server; the node ends what takes too long by itself.
_ANSWER_TIME_MAX_S = 3600
_TRIES = 4


class Unavailable(Exception):
    """An agent raises it if its environment, such as a simulator or a website, cannot be reached. The episode is run again."""


class ModelError(Exception):
    """`Episode.chat` raises it in an agent if the model's API refuses a request. It is not a `starling.Error`.

    `status` is the HTTP status, and the message is the API's explanation.
    """

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"{status}: {text}")
        self.status = status


class Message(dict):
    """The model's message. `finish_reason` is "stop", "tool_calls", or "length" if the completion was truncated.

    It is an attribute and not a key, so the message can be sent back as it is.
    """

    finish_reason: str = ""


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
    """A seed for the environment's random numbers. It differs between the episodes of a group."""
    set: str = ""
    """The name of the task's set."""
    purpose: str = "train"
    """`"train"`, or `"eval"` in an evaluation."""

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


def _result(solve: Callable[[Episode], Any], episode: Episode) -> dict:
    """The result line of one episode, without its id."""
    try:
        # Results alone go to standard output; what the agent and its libraries print goes beside.
        with contextlib.redirect_stdout(sys.stderr):
            reward = solve(episode)
        reward, metrics = reward if isinstance(reward, tuple) else (reward, {})
        # NumPy's numbers are none for JSON.
        return json.loads(json.dumps({"reward": reward, "metrics": metrics}, default=float))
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


def _environment(episode: Episode, given: set[str]) -> dict[str, str]:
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


def run(solve: Callable[[Episode], Any]) -> None:
    """Runs the episodes that the node sends, and returns after the last one."""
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
        )
        print(json.dumps(_result(solve, episode)), flush=True)
        return
    names, given = {field.name for field in dataclasses.fields(Episode)}, set(os.environ)
    for line in sys.stdin:
        start = json.loads(line)
        episode = Episode(**{name: value for name, value in start.items() if name in names})
        os.environ.update(_environment(episode, given))
        print(json.dumps({"episode": start["episode"], **_result(solve, episode)}), flush=True)
