"""Samples a group of completions of a task's `prompt`, and scores it with reward functions in TRL's convention."""

from __future__ import annotations

import collections
import contextlib
import copy
import dataclasses
import functools
import math
import re
import statistics
import sys
import threading
import time
import types
from collections.abc import Callable, Sequence
from typing import Any

from . import _images
from ._agent import Episode, Result
from ._batches import Batches
from ._calls import Calls
from ._completions import BadPrompt, Completion, complete
from ._errors import EpisodeError, Notices
from ._node import Node
from ._solver import CALLS_DEFAULT, EXAMPLES_MAX, Example, RequestFields, WeightedResult, task_name
from ._tool_use import ToolUse, call_of_user

RewardFunction = Callable[..., Any]

# Each completion that is sampled has a thread and a connection.
_SAMPLED_DEFAULT_MAX = 1024
# `batch_rewards` is suggested once the calls have been so many, and have taken so long and most of the time.
_SLOW_CALLS_MIN = 16
_SLOW_CALLS_MIN_S = 3


@dataclasses.dataclass
class _Function:
    name: str
    call: RewardFunction
    weight: float


@dataclasses.dataclass(frozen=True)
class _Score:
    """NaN stands for `None`, as in TRL."""

    reward: float
    # What the whole call has logged, and the number of its completions.
    logged: list[tuple[str, float]]
    call_size: int


@dataclasses.dataclass(frozen=True)
class _Group:
    task: dict[str, Any]
    completions: list[Completion]


class Rewards:
    def __init__(
        self,
        functions: RewardFunction | Sequence[RewardFunction],
        weights: Sequence[float] | None,
        concurrency: int | None,
        fields: RequestFields,
        tool_use: ToolUse | None = None,
        is_batched: bool = False,
    ) -> None:
        listed = list(functions) if isinstance(functions, (list, tuple)) else [functions]
        weights = [1.0] * len(listed) if weights is None else weights
        if len(weights) != len(listed):
            raise ValueError(f"reward_weights: expected one for each of {len(listed)} reward functions, got {len(weights)}")
        self._functions: list[_Function] = []
        for index, (function, weight) in enumerate(zip(listed, weights)):
            if not callable(function):
                raise TypeError(f"reward: expected a function or a list of functions, got {function!r:.80}")
            name = name_of(function)
            is_taken = any(other.name == name for other in self._functions)
            self._functions.append(_Function(f"{name}_{index}" if is_taken else name, function, weight))
        self._tool_use = tool_use
        self._rewarding_classes = tool_use.rewarding_classes() if tool_use else []
        # The part of transformers' `TrainerState` that schedules of rewards read.
        self.state = types.SimpleNamespace(global_step=0, max_steps=0)
        self._has_environments = tool_use is not None and tool_use.has_environments
        self.takes_groups = bool(listed or self._rewarding_classes)
        self.examples: collections.deque[Example] = collections.deque(maxlen=EXAMPLES_MAX)
        self._fields = fields
        self._samples_whole_steps = concurrency is None and not self._has_environments
        self._concurrency = concurrency or CALLS_DEFAULT
        self._environments, self._reserving = threading.Semaphore(self._concurrency), threading.Semaphore()
        self._scoring = threading.Semaphore(self._concurrency)
        self._limit_sampling(self._concurrency)
        self._notices, self._skipped = Notices(), Notices()
        self._batches: Batches[_Group, list[list[_Score]]] | None = Batches() if is_batched and listed else None
        self._begun: float | None = None
        self._call_count, self._calls_s = 0, 0.0

    def expect_steps_of(self, episodes: int) -> None:
        """A GPU samples a whole step almost as fast as a part of it. Call this before any episode runs."""
        if self._batches:
            self._batches.full_size = episodes
        if self._samples_whole_steps and episodes > self._concurrency:
            most = max(self._concurrency, min(_SAMPLED_DEFAULT_MAX, _open_files_max() // 3))
            if episodes > most:
                self._notices.add(
                    f"{most} of a step's {episodes} completions are sampled at once; for more, raise `ulimit -n` and `concurrency`"
                )
            self._limit_sampling(min(episodes, most))

    def _limit_sampling(self, completions: int) -> None:
        self._sampling = threading.Semaphore(completions)
        # Completions that wait for their group hold no slot, and leave room for as many that are sampled.
        # But they hold their environments.
        self.open_max = completions * (1 if self._has_environments else 2)

    def solve(self, node: Node, calls: Calls, episodes: list[Episode]) -> list[Any]:
        """For each episode the weighted sum of the rewards, and each of them as a metric."""
        self._begun = self._begun or time.monotonic()
        with contextlib.ExitStack() as after_scoring:
            if self._has_environments:
                # A group is scored with all its environments, so two groups that each had a part would wait for each other.
                with calls.slot(self._reserving):
                    for _ in episodes[: self._concurrency]:
                        after_scoring.enter_context(calls.slot(self._environments))
            if self._batches:
                after_scoring.enter_context(self._batches.expecting(calls))
            return self._solve(node, calls, [self._fields.given_to(episode) for episode in episodes], after_scoring)

    def _solve(self, node: Node, calls: Calls, episodes: list[Episode], after_scoring: contextlib.ExitStack) -> list[Any]:
        def sample(episode: Episode) -> Completion:
            with calls.slot(self._sampling):
                if self._tool_use:
                    return self._tool_use.complete(node, calls, episode, after_scoring)
                return complete(node, episode, self._notices)

        first = episodes[0]
        try:
            # If one episode fails, the others must give their environments back before the next group makes new ones.
            completions = calls.each(sample, episodes, waits_for_all=self._has_environments)
        except BadPrompt as error:
            self._skipped.add(f"{task_name(first)} is skipped: {error}")
            return [Result(None, {"unscored": True})] * len(episodes)
        if not self.takes_groups:
            self.examples.append(Example(completions[0].prompt, completions[0].value, None))
            return [_with_tool_run(Result(0.0), completion) for completion in completions]
        if len(episodes) == 1 and first.purpose == "train" and not self._batches:
            self._notices.add("reward functions are called with one completion at a time, because this node has no invitation")
        task = first.task
        if isinstance(completions[0].prompt, list) and _images.has_parts(completions[0].prompt):
            task = _images.decoded(task)
            completions = [dataclasses.replace(completion, prompt=_images.decoded(completion.prompt)) for completion in completions]
        functions = list(self._functions)
        if self._batches:
            # A call has one set of columns and one form of prompts, and what it logs goes into one curve.
            alike = (first.set, first.purpose, frozenset(task), type(completions[0].value))
            by_function = self._batches.scores(calls, self._scores, _Group(task, completions), alike, len(completions))
        else:
            (by_function,) = self._scores(calls, [_Group(task, completions)])
        kind = type(completions[0].environment)
        if kind in self._rewarding_classes:
            functions.append(_Function(kind.__name__, kind.get_reward, 1.0))
            by_function.append(calls.each(functools.partial(_environment_score, calls), completions))
        results = [
            self._with_logged(_with_tool_run(self._result(first, functions, scores), completion), scores)
            for completion, scores in zip(completions, zip(*by_function))
        ]
        self.examples.append(Example(completions[0].prompt, completions[0].value, results[0].reward))
        return results

    def _result(self, episode: Episode, functions: Sequence[_Function], scores: Sequence[_Score]) -> Result:
        given = [(function, score.reward) for function, score in zip(functions, scores) if not math.isnan(score.reward)]
        metrics = {**{function.name: reward for function, reward in given}, "unscored": not given}
        if given:
            return Result(sum(function.weight * reward for function, reward in given), metrics)
        what = "such completions get no advantage, and are left out of the mean reward"
        self._notices.add(f"every reward function returned None for a completion of {task_name(episode)}; {what}", what)
        # None is the functions' choice, so the job's `limit_reward` must not replace it.
        return Result(None, metrics, end="done")

    def _with_logged(self, result: Result, scores: Sequence[_Score]) -> Result:
        """Adds the mean of the values that any function has logged under a name, and this episode's share of their number."""
        values: dict[str, list[float]] = {}
        for name, value in (entry for score in scores for entry in score.logged):
            if name in result.metrics:
                self._notices.add(f"log_metric: the values of `{name}` are left out, because a reward or a built-in metric has that name")
            elif not math.isfinite(value):
                self._notices.add(f"log_metric: the values of `{name}` that are not finite are left out")
            else:
                values.setdefault(name, []).append(value)
        means = {name: statistics.fmean(own) for name, own in values.items()}
        weights = {name: len(own) / scores[0].call_size for name, own in values.items()}
        return WeightedResult(result.reward, {**result.metrics, **means}, result.end, result.mask, weights)

    def _scores(self, calls: Calls, groups: list[_Group]) -> list[list[list[_Score]]]:
        """The scores by group, function and completion, from one call of each function."""
        by_function = [iter(self._call(calls, function, groups)) for function in self._functions]
        return [[[next(scores) for _ in group.completions] for scores in by_function] for group in groups]

    def _call(self, calls: Calls, function: _Function, groups: list[_Group]) -> list[_Score]:
        def log_metric(name: str, value: float) -> None:
            logged.append((name, float(value)))

        def log_extra(column: str, values: Any) -> None:
            self._notices.add(f"log_extra: the column `{column}` is not stored, because episodes keep only numbers; use `log_metric`")

        def timed() -> Any:
            begun = time.monotonic()
            result = function.call(**arguments)
            self._note_call(time.monotonic() - begun)
            return result

        logged: list[tuple[str, float]] = []
        completions = [completion for group in groups for completion in group.completions]
        rows = []
        for group in groups:
            row = {name: value for name, value in group.task.items() if name not in ("prompt", "completion")}
            rows += [{**row, "prompts": it.prompt, "completions": it.value, "completion_ids": it.ids} for it in group.completions]
        # A function may change its arguments, which the next one must not see.
        rows = [copy.deepcopy(row) for row in rows]
        arguments: dict[str, Any] = {name: [row[name] for row in rows] for name in rows[0]}
        arguments.update(trainer_state=self.state, log_metric=log_metric, log_extra=log_extra)
        if completions[0].environment is not None:
            arguments["environments"] = [completion.environment for completion in completions]
        with calls.slot(self._scoring):
            result = call_of_user(calls, f"the reward function {function.name}", timed)
        return [_Score(reward, logged, len(rows)) for reward in _rewards(function.name, result, len(rows))]

    def _note_call(self, seconds: float) -> None:
        """An `async` function returns at once. Its calls overlap, so batches would save little."""
        self._call_count += 1
        self._calls_s += seconds
        if self._batches or self._begun is None or self._call_count < _SLOW_CALLS_MIN or self._calls_s < _SLOW_CALLS_MIN_S:
            return
        if (share := self._calls_s / (time.monotonic() - self._begun)) > 0.5:
            remedy = "If they score each completion by itself and are faster on many at once, pass `batch_rewards=True`"
            self._notices.add(f"reward functions take {min(share, 1):.0%} of the job's time, with a call for each group. {remedy}", "slow")


def _open_files_max() -> int:
    if sys.platform == "win32":
        return sys.maxsize
    import resource

    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit


def _environment_score(calls: Calls, completion: Completion) -> _Score:
    name = f"{type(completion.environment).__name__}.get_reward"
    (reward,) = _rewards(name, [call_of_user(calls, name, completion.environment.get_reward)], 1)
    return _Score(reward, [], 1)


def _with_tool_run(result: Result, completion: Completion) -> Result:
    run = completion.tool_run
    return result if run is None else dataclasses.replace(result, metrics={**result.metrics, **run.metrics}, end=result.end or run.end)


def name_of(function: Any) -> str:
    """A name that MLflow accepts for a metric, which `<lambda>` is not."""
    while isinstance(function, functools.partial):
        function = function.func
    return re.sub(r"[^\w.-]", "", getattr(function, "__name__", type(function).__name__))


def _rewards(name: str, result: Any, count: int) -> list[float]:
    try:
        values = list(result)
        rewards = [math.nan if value is None else float(value) for value in values]
        if len(rewards) == count and not any(map(math.isinf, rewards)) and not any(isinstance(value, str) for value in values):
            return rewards
    except (TypeError, ValueError):
        pass
    expected = "1 finite number or None for 1 completion" if count == 1 else f"a finite number or None for each of {count} completions"
    raise EpisodeError(f"the reward function {name}: expected a list with {expected}, got {result!r:.200}")
