"""The verdict of a study, and its report in Markdown."""

from __future__ import annotations

import dataclasses
import json
import math
import re
import statistics
from collections.abc import Sequence
from typing import Literal

from ._metrics import with_ends
from ._study_jobs import Trial, compared_scores

# Student's t at 97.5 %, by the number of seeds.
T_QUANTILES = {3: 4.303, 4: 3.182, 5: 2.776, 6: 2.571, 7: 2.447, 8: 2.365, 9: 2.306, 10: 2.262}


@dataclasses.dataclass(frozen=True)
class Conclusion:
    """`gain` is the winner's mean advantage over the unchanged settings on the test tasks, and `margin` half of its 95 % interval.

    `model` names the winning trial's model in the mesh.
    """

    verdict: Literal["better", "worse", "not shown"]
    winner: Trial | None
    model: str | None
    gain: float | None = None
    margin: float | None = None

    def __str__(self) -> str:
        if self.winner is None or not self.winner.changes:
            return "not shown: no trial with changes has won"
        if self.gain is None:
            return f"not shown: a job that was to confirm {self.winner.name} did not finish"
        return f"{self.verdict}: {self.winner.name} gains {self.gain:+.3f} ± {self.margin:.3f} over the unchanged settings"


def concluded(winner: Trial | None, model: str | None, confirmations: Sequence[Trial]) -> Conclusion:
    """`confirmations` has the winner's job and then the unchanged one for each seed."""
    scores = compared_scores([job for job in confirmations if job.status == "finished"])
    if not scores or len(scores) < len(confirmations):
        return Conclusion("not shown", winner, model)
    gains = [won - unchanged for won, unchanged in zip(scores[::2], scores[1::2])]
    of_seeds = T_QUANTILES[len(gains)] * statistics.stdev(gains) / math.sqrt(len(gains))
    # A few seeds may agree by chance, more closely than their evaluations can measure.
    gain, margin = statistics.mean(gains), max(of_seeds, math.hypot(*(job.margin for job in confirmations)) / len(gains))
    return Conclusion("better" if gain > margin else "worse" if -gain > margin else "not shown", winner, model, gain, margin)


def report(name: str, budget: int, trials: Sequence[Trial], confirmations: Sequence[Trial], conclusion: Conclusion | None) -> str:
    spent = sum(job.episodes for job in [*trials, *confirmations])
    parts = [f"# Study {_text(name)}", f"**Verdict: {conclusion}.**" if conclusion else "The study is not concluded."]
    if conclusion and conclusion.model:
        parts.append(f"The winner's model is `{conclusion.model}`.")
    parts += [f"It has used {spent:,} of {budget:,} episodes. Intervals are at 95 %.", "## Trials"]
    parts += ["These scores on the held-out tasks choose the winner, so the best of them is partly luck.", _table(trials)]
    if confirmations:
        parts += ["## Confirmation", "These jobs have fresh seeds, and are scored on the test tasks.", _table(confirmations)]
    if any(sum(job.ends.values()) > job.samples for job in [*trials, *confirmations]):
        parts.append("The scores leave out unscored episodes. The choice of the winner and the verdict count each as `limit_reward`.")
    return "\n\n".join(parts) + "\n"


def _table(jobs: Sequence[Trial]) -> str:
    rows = [["name", "changes", "why", "seed", "status", "score", "steps", "episodes", "job"], ["---"] * 9]
    for job in jobs:
        changes = ", ".join(f"{key} = {json.dumps(value)}" for key, value in job.changes.items())
        score = "" if job.score is None else f"{job.score:.3f} ± {job.margin:.3f}"
        score = with_ends(score, job.ends, job.unscored)
        status = f"{job.status}: {job.error}" if job.error else job.status
        cells = [job.name, changes, job.why, job.seed, status, score, len(job.rewards), job.episodes, (job.job or "")[:8]]
        rows.append([_text(str(cell)) for cell in cells])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _text(text: str) -> str:
    return re.sub(r"[][\\`*<>|&~$]|\b_|_\b", r"\\\g<0>", " ".join(text.split()))
