"""An OpenEnv server for the Tower of Hanoi. To run it by itself: uvicorn hanoi:app"""

import itertools
import random
from typing import Any, Literal

from openenv.core.env_server import Action, Environment, Observation, State, create_fastapi_app

RULES = "Move all disks to peg C. A move takes the last disk of one peg to another peg, and never onto a smaller disk."
SPARE_MOVES = 1


class Move(Action):
    source: Literal["A", "B", "C"]
    target: Literal["A", "B", "C"]


class Position(Observation):
    message: str
    pegs: dict[str, list[int]]
    legal_moves: list[dict[str, str]]


class Hanoi(Environment):
    SUPPORTS_CONCURRENT_SESSIONS = True

    def __init__(self) -> None:
        super().__init__()
        self.reset()

    def reset(self, seed: int | None = None, episode_id: str | None = None, disks: int = 2, **_: Any) -> Position:
        self.rng = random.Random(seed)
        # In base 3 the number names each disk's peg, and 0 would be the solved position.
        position = self.rng.randrange(1, 3**disks)
        self.pegs: dict[str, list[int]] = {"A": [], "B": [], "C": []}
        for disk in range(disks, 0, -1):
            position, peg = divmod(position, 3)
            self.pegs["CAB"[peg]].append(disk)
        self.moves_needed = self.distance()
        self._state = State(episode_id=episode_id)
        return self.observe(RULES)

    def step(self, action: Move, timeout_s: float | None = None, **_: Any) -> Position:
        self._state.step_count += 1
        if not self.is_legal(action.source, action.target):
            return self.observe("That move is illegal.")
        before = self.distance()
        self.pegs[action.target].append(self.pegs[action.source].pop())
        # These rewards add up to 1 for any solution, and to 0 for a move that is taken back.
        return self.observe("Moved.", (before - self.distance()) / self.moves_needed)

    def distance(self) -> int:
        """The number of moves in the shortest solution."""
        moves, goal = 0, "C"
        for disk, peg in sorted(((disk, peg) for peg, disks in self.pegs.items() for disk in disks), reverse=True):
            if peg != goal:
                # The smaller disks must gather on the third peg first, and follow this one afterwards.
                moves += 2 ** (disk - 1)
                [goal] = self.pegs.keys() - {peg, goal}
        return moves

    def is_legal(self, source: str, target: str) -> bool:
        return bool(self.pegs[source]) and (not self.pegs[target] or self.pegs[source][-1] < self.pegs[target][-1])

    def observe(self, message: str, reward: float = 0.0) -> Position:
        # Without this list a small model repeats one illegal move and never explores.
        moves = [{"source": a, "target": b} for a, b in itertools.permutations(self.pegs, 2) if self.is_legal(a, b)]
        self.rng.shuffle(moves)
        done = self.distance() == 0 or self._state.step_count >= self.moves_needed + SPARE_MOVES
        return Position(message=message, pegs=self.pegs, legal_moves=moves, reward=reward, done=done)

    @property
    def state(self) -> State:
        return self._state


app = create_fastapi_app(Hanoi, Move, Position, max_concurrent_envs=256)
