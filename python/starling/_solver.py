"""What turns episodes into rewards: an agent, or the reward functions of `_rewards`."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, Protocol

from ._agent import Episode
from ._calls import Calls
from ._errors import Notices
from ._node import Node

Agent = Callable[[Episode], Any]

# Each SDK raises its own exception, and all APIs have these words in it.
_CONTEXT_ERROR = "prompt is too long"


@dataclasses.dataclass(frozen=True)
class Unscored:
    """The result of an episode that gets no advantage, and is left out of the mean reward."""

    metrics: dict[str, float] = dataclasses.field(default_factory=dict)


class Solver(Protocol):
    takes_groups: bool
    # No more episodes are leased while so many are open.
    open_max: int

    def solve(self, node: Node, calls: Calls, episodes: list[Episode]) -> list[Any]:
        """For each episode of one task, what an agent returns, or `Unscored`."""


class AgentSolver:
    takes_groups = False

    def __init__(self, agent: Agent, concurrency: int) -> None:
        self._agent, self.open_max, self._skipped = agent, concurrency, Notices()

    def solve(self, node: Node, calls: Calls, episodes: list[Episode]) -> list[Any]:
        (episode,) = episodes
        try:
            return [calls.awaited(self._agent(episode))]
        except Exception as error:
            # Giving the episode back would bring the same task again, for ever.
            if _CONTEXT_ERROR not in str(error):
                raise
            self._skipped.add(f"an episode of {task_name(episode)} is not scored: {error}", task_name(episode))
            return [Unscored()]


def task_name(episode: Episode) -> str:
    return f"{'' if episode.purpose == 'train' else 'held-out '}task {episode.task.get('id')} of the set {episode.set}"
