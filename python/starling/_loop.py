"""The arguments that say how a process runs a job's episodes: their checks, the solver that they make, and what the job remembers."""

from __future__ import annotations

import dataclasses
import json
import keyword
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from ._agent import Environment, Tool, _environment_agent
from ._errors import Error, notify
from ._failures import FailurePolicy
from ._rewards import RewardFunction, Rewards, name_of
from ._solver import CALLS_DEFAULT, Agent, AgentSolver, RequestFields, Solver
from ._tool_use import EnvironmentFactory, Tools, ToolUse

TOOLS_NEED_REWARD = "with tools, expected `reward`, or an `environment_factory` whose class has `get_reward`, got neither"
_FUNCTIONS = ("reward", "agent", "environment", "tools", "environment_factory")
_LIMITS_OF_TOOLS = ("max_tool_calling_iterations", "tool_timeout")
_NUMBERS = ("reward_weights", *_LIMITS_OF_TOOLS, "episode_timeout", "max_error_rate", "concurrency")
# TRL has arguments of their own for these fields of a request.
_OWN_FIELDS = ("min_p", "repetition_penalty")
# The fields that `generation_kwargs` cannot have, with what takes their place.
_TAKEN_FIELDS = {
    **{name: f"use sampling={{{name!r}: …}}" for name in ("temperature", "top_p", "top_k")},
    **dict.fromkeys(("max_tokens", "max_new_tokens", "max_completion_tokens"), "use sampling={'max_tokens': …}"),
    **{name: f"use the argument `{name}`" for name in ("seed", "tools", "chat_template_kwargs")},
    **dict.fromkeys(("model", "messages", "prompt", "n", "stream", "stream_options", "return_token_ids"), "Starling sets it"),
}


@dataclasses.dataclass(frozen=True)
class Loop:
    """`train` describes the fields."""

    reward: RewardFunction | Sequence[RewardFunction] | None = None
    reward_weights: Sequence[float] | None = None
    # It says what the functions can take, so it comes with them, and the job does not remember it.
    batch_rewards: bool = False
    agent: Agent | None = None
    environment: Callable[[], Environment] | None = None
    tools: Tools | None = None
    environment_factory: EnvironmentFactory | None = None
    max_tool_calling_iterations: int | None = None
    tool_timeout: float | None = None
    chat_template_kwargs: Mapping[str, Any] | None = None
    generation_kwargs: Mapping[str, Any] | None = None
    min_p: float | None = None
    repetition_penalty: float | None = None
    concurrency: int | None = None
    episode_timeout: float | None = None
    max_error_rate: float = 0

    def __post_init__(self) -> None:
        self.policy()
        if self.concurrency is not None and self.concurrency < 1:
            raise ValueError(f"concurrency: expected at least 1, got {self.concurrency}")
        if self.batch_rewards not in (True, False, None):
            raise TypeError(f"batch_rewards: expected True or False, got {self.batch_rewards!r:.80}")
        if self.batch_rewards and self.reward is None:
            raise TypeError("with `batch_rewards`, expected `reward`, got none")
        if self.environment is not None and (self.agent is not None or self.reward is not None):
            raise TypeError(f"expected either `environment` or `{'reward' if self.agent is None else 'agent'}`, got both")
        _json_object("chat_template_kwargs", self.chat_template_kwargs)
        for name in self._generation_kwargs():
            if name in _TAKEN_FIELDS:
                raise ValueError(f"generation_kwargs: expected no {name!r}, got it; {_TAKEN_FIELDS[name]}")

    @property
    def has_agent(self) -> bool:
        return self.agent is not None or self.environment is not None

    def policy(self) -> FailurePolicy:
        return FailurePolicy(self.episode_timeout, self.max_error_rate)

    def tool_use(self) -> ToolUse | None:
        """It makes the first object of each environment's class."""
        if not self.tools and self.environment_factory is None:
            if self.max_tool_calling_iterations is not None or self.tool_timeout is not None:
                raise TypeError(
                    "with `max_tool_calling_iterations` or `tool_timeout`, expected `tools` or `environment_factory`, got neither"
                )
            return None
        if self.has_agent:
            raise TypeError(
                "expected `tools` and `environment_factory` without `agent` or `environment`; an agent calls `episode.use_tools`"
            )
        limits = (self.max_tool_calling_iterations, self.tool_timeout, self.concurrency or CALLS_DEFAULT)
        return ToolUse(self.tools or [], self.environment_factory, *limits)

    def solver(self, tool_use: ToolUse | None) -> Solver | None:
        variables = _json_object("chat_template_kwargs", self.chat_template_kwargs)
        fields = RequestFields(variables, self._generation_kwargs(), reads_column=self.agent is None)
        reward = self.reward
        if tool_use and reward is None:
            if not tool_use.rewarding_classes():
                raise TypeError(TOOLS_NEED_REWARD)
            reward = []
        agent = self.agent if self.environment is None else _environment_agent(self.environment)
        if agent is None:
            if reward is None:
                return None
            return Rewards(reward, self.reward_weights, self.concurrency, fields, tool_use, self.batch_rewards)
        if reward is not None or self.reward_weights is not None:
            raise TypeError("expected either `agent` or `reward` with its weights, got both")
        if not callable(agent):
            raise TypeError(f"agent: expected a function that takes an episode, got {agent!r:.80}")
        if self.agent is not None and (fields.variables or fields.others):
            notify("outside `episode.redirect()`, an SDK needs `extra_body=episode.request_fields` in each call")
        return AgentSolver(agent, self.concurrency or CALLS_DEFAULT, fields)

    def table(self) -> dict[str, Any]:
        """The job's key `script`: `ScriptSettings` in `protocol/src/script.rs`."""
        numbers = {name: getattr(self, name) for name in _NUMBERS}
        return {
            # JSON has no infinity, and no limit means the same.
            **{name: None if isinstance(value, float) and value == float("inf") else value for name, value in numbers.items()},
            "reward_weights": None if self.reward_weights is None else [float(weight) for weight in self.reward_weights],
            "concurrency": None if self.concurrency is None else int(min(self.concurrency, sys.maxsize)),
            "chat_template_kwargs": _json_object("chat_template_kwargs", self.chat_template_kwargs),
            "generation_kwargs": self._generation_kwargs(),
            "functions": {name: _names(getattr(self, name)) for name in _FUNCTIONS if getattr(self, name) is not None},
        }

    def changes(self, given: Collection[str]) -> dict[str, Any]:
        """The part of `table` that replaces the values of an earlier job: the functions, and the arguments that are `given`."""
        changes = {name: value for name, value in self.table().items() if name in ("functions", *given)}
        if "generation_kwargs" not in given and self._generation_kwargs():
            changes["generation_kwargs"] = self._generation_kwargs()
        return changes

    def check_functions(self, job: str, script: Mapping[str, Any]) -> None:
        """Refuses to run a job's episodes with other functions than its own, which would change its reward."""
        functions = self.table()["functions"]
        own, earlier = ({argument: sorted(names) for argument, names in it.items()} for it in (functions, script["functions"]))
        if own and earlier and own != earlier:
            expected, got = (", ".join(function_arguments({"functions": it})) for it in (script["functions"], functions))
            remedy = "pass them again, or change them with `change_functions=True`"
            raise Error(f"expected the functions of job {job}, {expected}, got {got}; {remedy}")

    def resuming(self, script: Mapping[str, Any], given: Collection[str]) -> Loop:
        """Takes all values but the `given` ones from a job's `script`, and tells which of those differ from the job's."""
        functions, earlier = self.table()["functions"], script["functions"]
        if not functions:
            return self
        fields = dict(script["generation_kwargs"])
        values = {name: script[name] for name in (*_NUMBERS, "chat_template_kwargs")}
        values.update({name: fields.pop(name, None) for name in _OWN_FIELDS}, generation_kwargs=fields)
        for name in sorted(values.keys() & set(given)):
            own, before = _comparable(getattr(self, name)), _comparable(values.pop(name))
            if own != before:
                notify(f"the job was started with {name}={before!r:.200}, and goes on with {own!r:.200}")
        if not self.tools and self.environment_factory is None:
            values = {name: value for name, value in values.items() if name not in _LIMITS_OF_TOOLS}
        if values.get("reward_weights"):
            values["reward_weights"] = _weights_for(functions.get("reward", []), earlier.get("reward", []), values["reward_weights"])
        return dataclasses.replace(self, **{name: value for name, value in values.items() if value is not None})

    def _generation_kwargs(self) -> dict[str, Any]:
        """As in TRL, `generation_kwargs` goes before the arguments of the same names."""
        own = {name: getattr(self, name) for name in _OWN_FIELDS if getattr(self, name) is not None}
        return {**_json_object(" or ".join(own), own), **_json_object("generation_kwargs", self.generation_kwargs)}


ARGUMENTS = tuple(field.name for field in dataclasses.fields(Loop))


def _json_object(argument: str, value: Any) -> dict[str, Any]:
    if value is None:
        return {}
    try:
        if isinstance(value, Mapping):
            # NumPy's scalars and arrays have `tolist`.
            return json.loads(json.dumps(dict(value), allow_nan=False, default=lambda it: it.tolist()))
    except (TypeError, ValueError, AttributeError):
        pass
    raise TypeError(f"{argument}: expected a dict that JSON can hold, got {value!r:.80}")


def _comparable(value: Any) -> Any:
    """One spelling for all values that mean the same."""
    plain = json.loads(json.dumps(dict(value) if isinstance(value, Mapping) else value, default=lambda it: it.tolist()))
    return None if plain == {} else plain


def _names(functions: Any) -> list[str]:
    listed = functions.values() if isinstance(functions, Mapping) else functions if isinstance(functions, (list, tuple)) else [functions]
    return [str(it.definition.get("name")) if isinstance(it, Tool) else name_of(it) for it in listed]


def _weights_for(names: list[str], earlier: list[str], weights: list[float]) -> list[float]:
    if sorted(names) == sorted(earlier) and len(set(names)) == len(names):
        return [weights[earlier.index(name)] for name in names]
    if len(names) == len(weights):
        return weights
    raise Error(f"reward_weights: expected one for each of {len(names)} reward functions, got the job's {weights}; pass new ones")


def _argument(name: str, names: list[str]) -> str:
    """How the argument was probably written."""
    written = [it if it.isidentifier() and not keyword.iskeyword(it) else "…" for it in names]
    if name == "environment_factory" and len(names) > 1:
        return f"{name}={{…}}"
    return f"{name}={written[0]}" if len(names) == 1 and name != "tools" else f"{name}=[{', '.join(written)}]"


def function_arguments(script: Mapping[str, Any] | None) -> list[str]:
    """The arguments that `attach` needs to run the episodes of a job with this `script`."""
    if script is None:
        return ["…"]
    return [_argument(name, script["functions"][name]) for name in _FUNCTIONS if name in script["functions"]]
