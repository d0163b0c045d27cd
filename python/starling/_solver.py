"""What turns episodes into rewards: an agent, or the reward functions of `_rewards`."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import json
from collections.abc import Callable
from typing import Any, Protocol

from ._agent import Episode, Message, Result
from ._calls import Calls
from ._columns import name_in
from ._errors import EpisodeError
from ._node import Node

Agent = Callable[[Episode], Any]

# Without `concurrency`, so many agents, environments, `async` reward functions or turns of tool calls run at once.
CALLS_DEFAULT = 32
EXAMPLES_MAX = 4


@dataclasses.dataclass(frozen=True)
class Example:
    """A recent completion for display. Prompt and completion are texts or lists of messages."""

    prompt: Any
    completion: Any
    reward: Any


@dataclasses.dataclass(frozen=True)
class RequestFields:
    """What every request of the job's episodes has."""

    variables: dict[str, Any]
    others: dict[str, Any]
    # A user's agent decides for itself what its columns mean.
    reads_column: bool

    def given_to(self, episode: Episode) -> Episode:
        own = episode.task.get(name_in(episode.task, "chat_template_kwargs")) if self.reads_column else None
        if isinstance(own, str):
            with contextlib.suppress(ValueError):
                own = json.loads(own or "null")
        if not isinstance(own, (dict, type(None))):
            raise EpisodeError(f"expected a dict in the column `chat_template_kwargs`, got {own!r:.80}")
        # A dataset gives each row the keys of all others, with None.
        variables = {**self.variables, **{name: value for name, value in (own or {}).items() if value is not None}}
        return dataclasses.replace(episode, request_fields={**self.others, **({"chat_template_kwargs": variables} if variables else {})})


@dataclasses.dataclass(frozen=True)
class WeightedResult(Result):
    """A result in which some metrics are means of several values, and weigh as much in the mean of a step."""

    metric_weights: dict[str, float] = dataclasses.field(default_factory=dict)


class Solver(Protocol):
    takes_groups: bool
    # No more episodes are leased while so many are open.
    open_max: int
    examples: collections.deque[Example]

    def solve(self, node: Node, calls: Calls, episodes: list[Episode]) -> list[Any]:
        """For each episode of one task, what an agent returns."""


@dataclasses.dataclass(frozen=True)
class _WatchedEpisode(Episode):
    """Keeps its last exchange with the model."""

    _exchange: list[Any] = dataclasses.field(default_factory=list, repr=False, compare=False)

    def chat(self, messages: list[dict], **fields: Any) -> Message:
        answer = super().chat(messages, **fields)
        self._exchange[:] = messages[-1:], [dict(answer)]
        return answer


class AgentSolver:
    takes_groups = False

    def __init__(self, agent: Agent, concurrency: int, fields: RequestFields) -> None:
        self._agent, self._fields = agent, fields
        self.open_max = concurrency
        self.examples: collections.deque[Example] = collections.deque(maxlen=EXAMPLES_MAX)

    def solve(self, node: Node, calls: Calls, episodes: list[Episode]) -> list[Any]:
        (episode,) = episodes
        watched = _WatchedEpisode(**vars(self._fields.given_to(episode)))
        result = calls.awaited(self._agent(watched))
        if watched._exchange:
            reward = result.reward if isinstance(result, Result) else result[0] if isinstance(result, tuple) and result else result
            self.examples.append(Example(watched._exchange[0], watched._exchange[1], reward))
        return [result]


def task_name(episode: Episode) -> str:
    return f"{'' if episode.purpose == 'train' else 'held-out '}task {episode.task.get('id')} of the set {episode.set}"
