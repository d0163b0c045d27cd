"""A study: trials within a budget, and a confirmation of the best one. Its journal lets any later process go on with it."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import json
import os
import secrets
from collections.abc import Generator, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ._errors import BudgetExceeded, Error, notify
from ._locks import lock
from ._rows import iterable
from ._study_jobs import Prune, StudyJobs, Trial, compared_scores
from ._study_report import T_QUANTILES, Conclusion, concluded, report
from ._study_settings import SETS, changed, checked_changes, episodes_max, fingerprints, formulas_in, refuse_shared_tasks
from .settings import Model, Source, StudySettings, Unpack

__all__ = ["BudgetExceeded", "Conclusion", "Study", "Trial", "study"]

# A job that runs while it is iterated.
_Run = Generator[None, None, None]


def study(
    directory: str | os.PathLike[str],
    *,
    model: Model,
    steps: int,
    tasks: Source,
    heldout: Source,
    test: Source,
    budget: int,
    seeds: int = 4,
    **keys: Unpack[StudySettings],
) -> Study:
    """Begins a study in `directory`, or goes on with the one that is there.

    Args:
        heldout: The tasks on which trials are scored, and which so choose the winner.
        test: Other tasks, on which only the confirmation is scored.
        budget: The most episodes of all steps and evaluations, the confirmation included.
        seeds: The number of fresh seeds on which the winner and the unchanged settings are compared.
        keys: The other arguments of `train`. They are the baseline, of which each trial changes some training settings.
    """
    if seeds not in T_QUANTILES:
        raise ValueError(f"seeds: expected {min(T_QUANTILES)} to {max(T_QUANTILES)}, got {seeds}")
    if sum(keys.get(key) is not None for key in ("reward", "agent", "environment")) != 1 and keys.get("environment_factory") is None:
        raise TypeError("expected exactly one of `reward`, `agent` and `environment`, or `environment_factory`")
    for key in keys.keys() & {"name", "roles", "transcripts"}:
        raise TypeError(f"{key}: expected none, as a study names its jobs, and trains only copies of `model` on `tasks`")
    # Rows may come from a generator, and each job reads them.
    sources = zip(SETS, (tasks, heldout, test))
    sets = {name: it if isinstance(it, (str, os.PathLike, Mapping)) else list(iterable(it)) for name, it in sources}
    settings = changed({"model": model, "steps": steps, **sets, **keys, **formulas_in(keys)}, {"evaluate.at_end": True})
    return Study(Path(directory).expanduser().absolute(), settings, budget, seeds)


def _check_parallel(parallel: int) -> None:
    if not isinstance(parallel, int) or parallel < 1:
        raise ValueError(f"parallel: expected a whole number of at least 1, got {parallel!r}")


def _changes_and_why(trial: Any) -> tuple[dict[str, Any], str]:
    if isinstance(trial, Mapping):
        return checked_changes(trial), ""
    if not isinstance(trial, (tuple, list)) or len(trial) != 2:
        raise TypeError(f"trials: expected dicts of changes, or pairs of changes and why, got {trial!r:.80}")
    return checked_changes(trial[0]), str(trial[1])


def _take_turns(runs: Iterable[_Run], parallel: int) -> None:
    """Iterates up to `parallel` runs in turn until all have ended. After an exception, all give their episodes back."""
    waiting = iter(runs)
    active: collections.deque[_Run] = collections.deque()
    with contextlib.ExitStack() as stack:
        while True:
            if len(active) < parallel and (run := next(waiting, None)):
                active.appendleft(stack.enter_context(contextlib.closing(run)))
            if not active:
                return
            try:
                next(active[0])
                active.rotate(-1)
            except StopIteration:
                active.popleft()


@dataclasses.dataclass
class _Journal:
    # The names of dropped models stay taken, so each study has its own.
    prefix: str
    fingerprints: dict[str, str]
    # The evaluation of the untrained model comes first.
    trials: list[Trial]
    confirmations: list[Trial] = dataclasses.field(default_factory=list)
    is_closed: bool = False
    # The highest `parallel` of its trials. Jobs run together only once the user has said that their agents allow it.
    parallel: int = 1

    def winner(self) -> Trial | None:
        finished = [trial for trial in self.trials[1:] if trial.status == "finished"]
        scores = compared_scores(finished)
        return finished[scores.index(max(scores))] if finished else None


class Study:
    """`study` makes one. `report` is the path of its report, which is rewritten after each job."""

    def __init__(self, directory: Path, settings: dict[str, Any], budget: int, seeds: int) -> None:
        self.report, self._file = directory / "report.md", directory / "study.json"
        if not self._file.exists():
            if self.report.exists():
                raise Error(
                    f"expected a study or no {self.report.name} in {directory}, got a file that the study's report would replace; "
                    "name another directory"
                )
            refuse_shared_tasks(settings)
        self._fingerprints = fingerprints({**settings, "budget": budget, "seeds": seeds})
        self._test, self._settings, self._budget, self._seeds = settings.pop("test"), settings, budget, seeds
        self._read()

    def results(self) -> list[Trial]:
        """The trials so far, the oldest first."""
        return self._read().trials[1:]

    @property
    def remaining(self) -> int:
        """The episodes that are left of the budget, of which the confirmation needs its share."""
        journal = self._read()
        return self._budget - sum(job.episodes for job in journal.trials + journal.confirmations)

    def trial(self, changes: Mapping[str, Any], why: str, *, prune: Prune | None = None) -> Trial:
        """Trains a copy of the model with `changes`, whose keys may be dotted. A trial with the same changes is not repeated.

        `prune` is called with each evaluation before the last step, and stops the trial by returning true.
        """
        return self.trials([(changes, why)], parallel=1, prune=prune)[0]

    def trials(
        self, trials: Iterable[Mapping[str, Any] | tuple[Mapping[str, Any], str]], *, parallel: int = 4, prune: Prune | None = None
    ) -> list[Trial]:
        """Runs several trials, up to `parallel` at once, and returns them in the given order.

        Each is given by its `changes`, or by a pair of `changes` and `why`. If one is invalid, or if together they exceed
        the budget, none starts.
        """
        _check_parallel(parallel)
        wanted = [_changes_and_why(trial) for trial in trials]
        if not wanted:
            return []
        with self._locked() as (journal, jobs):
            base = journal.trials[0]
            known = journal.trials[1:]
            results = []
            for changes, why in wanted:
                if all(trial.changes != changes for trial in known):
                    known.append(Trial(f"trial-{len(known) + 1}", changes, why, base.seed))
                results.append(next(trial for trial in known if trial.changes == changes))
            if new := [trial for trial in known if trial not in journal.trials]:
                self._admit(journal, jobs, new)
                self._stop_interrupted(journal, jobs, resumed=results)
            journal.parallel = max(journal.parallel, parallel)
            _take_turns([self._run(journal, jobs, base, self._base_settings())], 1)
            _take_turns((self._run_trial(journal, jobs, trial, prune) for trial in known if trial in results), parallel)
            return results

    def conclude(self, *, parallel: int | None = None) -> Conclusion:
        """Compares the best trial with the unchanged settings, completes the report, and drops all models but the winner's.

        It runs up to `parallel` jobs at once. The default is the highest value that `trials` got, or else 1.
        """
        if parallel is not None:
            _check_parallel(parallel)
        with self._locked() as (journal, jobs):
            self._stop_interrupted(journal, jobs, resumed=[])
            winner = journal.winner()
            if not journal.is_closed and winner and winner.changes:
                seeds, sides = range(winner.seed + 1, winner.seed + 1 + self._seeds), {"winner": winner.changes, "unchanged": {}}
                journal.confirmations = [Trial(f"{side}-{seed}", own, "", seed) for seed in seeds for side, own in sides.items()]
            journal.is_closed = True
            on_test = {"heldout": self._test}
            runs = (self._run(journal, jobs, job, {**changed(self._settings, job.changes), **on_test}) for job in journal.confirmations)
            _take_turns(runs, parallel or journal.parallel)
            conclusion = concluded(winner, jobs.model(winner) if winner else None, journal.confirmations)
            self._write(journal, conclusion)
            jobs.keep_only([winner] if winner else [])
            return conclusion

    def _admit(self, journal: _Journal, jobs: StudyJobs, new: list[Trial]) -> None:
        if journal.is_closed:
            raise BudgetExceeded("the study is concluded, and its test tasks are used: a further trial needs a new study")
        base = journal.trials[0]
        for trial in new:
            jobs.check(changed(self._settings, trial.changes), base)
        # The test tasks must not turn out to be unreadable after all trials.
        if not journal.trials[1:]:
            jobs.check({**changed(self._settings, new[0].changes), "heldout": self._test}, base)
        winner = journal.winner()
        costs = [self._cost(trial.changes) for trial in journal.trials[1:] + new if trial.status == "running"]
        needed = sum(costs) + (episodes_max(self._base_settings()) if base.status == "running" else 0)
        reserved = self._seeds * (self._cost({}) + max(self._cost(winner.changes) if winner else 0, *costs))
        if needed + reserved > self.remaining:
            subject = "the trial" if len(new) == 1 else f"the {len(new)} trials"
            raise BudgetExceeded(
                f"budget: {subject} may take {needed:,} episodes and the confirmation {reserved:,}, "
                f"but {self.remaining:,} of {self._budget:,} are left"
            )

    def _cost(self, changes: Mapping[str, Any]) -> int:
        return episodes_max(changed(self._settings, changes))

    def _base_settings(self) -> dict[str, Any]:
        only_evaluating = {"steps": 0, "evaluate.at_start": True, "evaluate.at_end": False, "trainer.schedule": None}
        return changed(self._settings, {**only_evaluating, "evaluate.every": 0, "evaluate.patience": 0})

    def _run_trial(self, journal: _Journal, jobs: StudyJobs, trial: Trial, prune: Prune | None) -> _Run:
        # A trial that never got its turn must not count as interrupted.
        if trial not in journal.trials:
            journal.trials.append(trial)
        yield from self._run(journal, jobs, trial, changed(self._settings, trial.changes), prune, may_fail=True)

    def _run(
        self, journal: _Journal, jobs: StudyJobs, job: Trial, settings: dict[str, Any], prune: Prune | None = None, may_fail: bool = False
    ) -> _Run:
        if job.status != "running":
            return
        self._write(journal)
        try:
            yield from jobs.run(job, settings, journal.trials[0], prune)
        except Error as error:
            if not may_fail:
                raise
            job.error = str(error)
            notify(f"{job.name} failed: {error}")
        jobs.close(job)
        # The job's numbers go with its model, so they are written first.
        self._write(journal)
        running = [trial for trial in journal.trials + journal.confirmations if trial.status == "running"]
        jobs.keep_only([trial for trial in (journal.trials[0], journal.winner(), *running) if trial])

    def _stop_interrupted(self, journal: _Journal, jobs: StudyJobs, resumed: list[Trial]) -> None:
        for trial in journal.trials[1:]:
            if trial.status == "running" and trial not in resumed:
                jobs.close(trial)
                notify(f"{trial.name} was interrupted, and counts as {trial.status}")

    @contextlib.contextmanager
    def _locked(self) -> Iterator[tuple[_Journal, StudyJobs]]:
        self._file.parent.mkdir(parents=True, exist_ok=True)
        with self._file.with_suffix(".lock").open("w") as file:
            try:
                lock(file)
            except BlockingIOError:
                raise Error(f"the study in {self._file.parent} is in use by another call; `trials` runs several at once") from None
            journal = self._read()
            yield journal, StudyJobs(journal.prefix, self._settings)

    def _read(self) -> _Journal:
        if not self._file.exists():
            base = Trial("base", {}, "the model before training", self._settings.get("seed", 0))
            return _Journal(f"study-{secrets.token_hex(4)}", self._fingerprints, [base])
        fields = json.loads(self._file.read_text(encoding="utf-8"))
        fields.update({key: [Trial(**trial) for trial in fields[key]] for key in ("trials", "confirmations")})
        journal = _Journal(**fields)
        if keys := sorted({key for key, _ in journal.fingerprints.items() ^ self._fingerprints.items()}):
            raise Error(f"{', '.join(keys)}: expected what the study in {self._file.parent} began with; other settings need a new study")
        return journal

    def _write(self, journal: _Journal, conclusion: Conclusion | None = None) -> None:
        with self._file.with_suffix(".part").open("w", encoding="utf-8") as part:
            part.write(json.dumps(journal, default=vars))
            part.flush()
            os.fsync(part.fileno())
        os.replace(part.name, self._file)
        text = report(self._file.parent.name, self._budget, journal.trials, journal.confirmations, conclusion)
        self.report.write_text(text, encoding="utf-8")
