"""What turns episodes into rewards: an agent, or the reward functions of `_rewards`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from ._agent import Episode
from ._calls import Calls
from ._node import Node

Agent = Callable[[Episode], Any]


class Solver(Protocol):
    takes_groups: bool
    # No more episodes are leased while so many are open.
    open_max: int

    def solve(self, node: Node, calls: Calls, episodes: list[Episode]) -> list[Any]:
        """For each episode of one task, what an agent returns."""


class AgentSolver:
    takes_groups = False

    def __init__(self, agent: Agent, concurrency: int) -> None:
        self._agent = agent
        self.open_max = concurrency

    def solve(self, node: Node, calls: Calls, episodes: list[Episode]) -> list[Any]:
        (episode,) = episodes
        return [calls.awaited(self._agent(episode))]


def task_name(episode: Episode) -> str:
    return f"{'' if episode.purpose == 'train' else 'held-out '}task {episode.task.get('id')} of the set {episode.set}"
