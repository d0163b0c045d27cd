"""The settings that both trainers get, and what a run of either records."""

import dataclasses

GROUPS_PER_STEP = 4
GROUP_SIZE = 8
MAX_TOKENS = 6
BETAS = (0.9, 0.95)


@dataclasses.dataclass(frozen=True)
class Settings:
    seed: int
    steps: int
    evaluate_every: int
    learning_rate: float
    dtype: str

    def is_evaluated(self, step: int) -> bool:
        return step % self.evaluate_every == 0 or step == self.steps


@dataclasses.dataclass
class Point:
    """The state after `step` steps. The times count from the start of the first step and leave evaluations out."""

    step: int
    wall_s: float
    cpu_s: float
    reward: float | None = None
    accuracy: float | None = None
