"""An agent that samples one completion of a task's `prompt` and scores it with reward functions in TRL's convention."""

from __future__ import annotations

import functools
import math
import re
import types
from collections.abc import Callable, Sequence
from typing import Any

from ._agent import Episode, Unavailable
from ._calls import Calls
from ._errors import EpisodeError, notify
from ._node import Node

RewardFunction = Callable[..., Any]


class Rewards:
    def __init__(self, functions: RewardFunction | Sequence[RewardFunction], weights: Sequence[float] | None) -> None:
        listed = list(functions) if isinstance(functions, (list, tuple)) else [functions]
        weights = [1.0] * len(listed) if weights is None else weights
        if len(weights) != len(listed):
            raise ValueError(f"reward_weights: expected one for each of {len(listed)} reward functions, got {len(weights)}")
        self._functions: dict[str, tuple[RewardFunction, float]] = {}
        for index, (function, weight) in enumerate(zip(listed, weights)):
            if not callable(function):
                raise TypeError(f"reward: expected a function or a list of functions, got {function!r:.80}")
            name = _name(function)
            self._functions[f"{name}_{index}" if name in self._functions else name] = (function, weight)
        # The part of transformers' `TrainerState` that schedules of rewards read.
        self.state = types.SimpleNamespace(global_step=0, max_steps=0)
        self._has_warned = False

    def solve(self, node: Node, calls: Calls, episode: Episode) -> tuple[float, dict[str, float]]:
        """The weighted sum of the rewards, and each of them as a metric."""
        completion, ids = _complete(node, episode)
        if not self._functions:
            return 0.0, {}
        metrics: dict[str, float] = {}
        arguments: dict[str, Any] = {name: [value] for name, value in episode.task.items() if name not in ("prompt", "completion")}
        arguments.update(prompts=[episode.task["prompt"]], completions=[completion], completion_ids=[ids], trainer_state=self.state)
        # There is no table of completions to which `log_extra` could add a column.
        arguments.update(log_metric=metrics.__setitem__, log_extra=lambda column, values: None)
        terms = []
        for name, (function, weight) in self._functions.items():
            try:
                result = calls.awaited(calls.in_caller(functools.partial(function, **arguments)))
            except Unavailable:
                raise
            except Exception as error:
                raise EpisodeError(f"the reward function {name} raised {type(error).__name__}: {error}") from error
            reward = _only_reward(name, result)
            if not math.isnan(reward):
                metrics[name] = reward
                terms.append(reward * weight)
        # An episode cannot end without a reward, and one that is given back returns for ever if its row cannot be scored.
        if not terms and not self._has_warned:
            self._has_warned = True
            notify(f"every reward function returned None for task {episode.task.get('id')}; such episodes get the reward 0")
        return sum(terms), {"unscored": not terms, **metrics}


def _name(function: Any) -> str:
    """A name that MLflow accepts for a metric, which `<lambda>` is not."""
    while isinstance(function, functools.partial):
        function = function.func
    return re.sub(r"[^\w.-]", "", getattr(function, "__name__", type(function).__name__))


def _only_reward(name: str, result: Any) -> float:
    """NaN stands for `None`, as in TRL."""
    try:
        (value,) = result
        reward = math.nan if value is None else float(value)
        if not math.isinf(reward) and not isinstance(value, str):
            return reward
    except (TypeError, ValueError):
        pass
    raise EpisodeError(f"the reward function {name}: expected a list with 1 finite number or None for 1 completion, got {result!r:.200}")


def _complete(node: Node, episode: Episode) -> tuple[Any, list[int]]:
    """The completion and its token ids: text for a text, and a list with one message for a conversation."""

    def post(path: str, **fields: Any) -> Any:
        return node.request(path, {"model": episode.model, **fields}, episode.api_key)

    prompt = episode.task.get("prompt")
    if isinstance(prompt, str):
        text = post("/v1/completions", prompt=prompt)["choices"][0]["text"]
        # This API does not return the sampled ids.
        return text, post("/tokenize", prompt=text, add_special_tokens=False)["tokens"]
    if not isinstance(prompt, list):
        raise EpisodeError(f"expected a column `prompt` with a text or a list of messages, got the columns {list(episode.task)}")
    choice = post("/v1/chat/completions", messages=prompt, return_token_ids=True)["choices"][0]
    content, reasoning = choice["message"]["content"] or "", choice["message"].get("reasoning_content")
    if reasoning is not None:
        # The API takes the reasoning out of the text, where format rewards look for it.
        is_cut_off = choice["finish_reason"] == "length" and not content
        content = f"<think>\n{reasoning}" + ("" if is_cut_off else f"\n</think>\n\n{content}")
    return [{"role": "assistant", "content": content}], choice["token_ids"]
