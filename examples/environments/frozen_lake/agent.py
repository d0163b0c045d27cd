"""Gymnasium's FrozenLake-v1 in words. The reward is Gymnasium's: 1 at the goal."""

from __future__ import annotations

from typing import Any

import gymnasium
import starling


class Lake:
    system_prompt = "Walk from P to G over F. H is a hole. Moves: left, down, right, up."
    actions = ("left", "down", "right", "up")  # in Gymnasium's order
    action_key = "move"

    def reset(self, *, seed: int | None, options: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        self.rows = options["map"]
        self.game = gymnasium.make("FrozenLake-v1", desc=self.rows, is_slippery=False, max_episode_steps=options["moves"])
        place, info = self.game.reset(seed=seed)
        return self.board(place), info

    def step(self, action: str) -> tuple[str, float, bool, bool, dict[str, Any]]:
        place, reward, terminated, truncated, info = self.game.step(self.actions.index(action))
        return self.board(place), float(reward), terminated, truncated, info

    def board(self, place: int) -> str:
        cells = [list(row.replace("S", "F")) for row in self.rows]
        row, column = divmod(place, len(cells))
        cells[row][column] = "P"
        return "\n".join(" ".join(line) for line in cells)


if __name__ == "__main__":
    starling.run(environment=Lake)
