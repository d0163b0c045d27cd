"""Turns a `loss` or `advantage` function into the lines of a formula, by calling it once with traced values."""

from __future__ import annotations

import collections
import contextlib
import functools
import inspect
import os
import sys
import traceback
from collections.abc import Callable, Mapping
from typing import Any

from ._errors import Error, error_in
from ._traced import Recording, Traced, Untraceable
from .settings import Formula

INPUTS = {
    "loss": ("logp", "entropy", "old_logp", "sampler_logp", "ref_logp", "advantage", "staleness"),
    "advantage": ("reward", "length", "truncated", "metric"),
}
_KEY_IN_ALGORITHM = {"loss": "objective", "advantage": "advantage"}
_PRECEDENCE = {"or": 1, "and": 2, "not": 3, "+": 5, "-": 5, "*": 6, "/": 6, "negate": 7, "**": 8}
_PRECEDENCE.update(dict.fromkeys(("<", "<=", ">", ">=", "==", "!="), 4))
_ATOM = 9
# A longer expression gets a line of its own, which keeps lines readable and their nesting within the node's limit.
_EXPRESSION_LEN_MAX = 160


def with_formulas(settings: Mapping[str, Any]) -> dict[str, Any]:
    """The job's settings, with the arguments `loss` and `advantage` as formulas in `algorithm`."""
    job = {key: value for key, value in settings.items() if key not in INPUTS}
    for argument, key in _KEY_IN_ALGORITHM.items():
        if settings.get(argument) is not None:
            given = job.get("algorithm")
            algorithm = dict(given) if isinstance(given, Mapping) else {} if given is None else {"preset": given}
            if algorithm.get(key) is not None:
                raise error_in(argument, f"{argument}: expected either this argument or `algorithm.{key}`, got both")
            job["algorithm"] = {**algorithm, key: {"formula": lines_of(argument, settings[argument])}}
    return job


def lines_of(argument: str, formula: Formula) -> dict[str, str | float]:
    """The lines of `formula`, which is the argument `loss` or `advantage`."""
    if isinstance(formula, Mapping):
        return dict(formula)
    if not callable(formula):
        raise error_in(argument, f"{argument}: expected a function, or a formula's lines as a dict, got {formula!r:.80}")
    recording = Recording(argument == "loss", getattr(_unwrapped(formula), "__code__", None))
    inputs = _inputs(argument, formula, recording)
    # A caller's own `no_grad` must not detach the whole formula.
    torch = sys.modules.get("torch")
    try:
        with torch.enable_grad() if torch else contextlib.nullcontext():
            result = formula(**inputs)
    except Exception as cause:
        raise _error_at_line(argument, cause) from cause
    if not isinstance(result, Traced):
        row = "token" if argument == "loss" else "episode"
        expected = f"the function to return the {argument} of each {row}, computed from its arguments"
        raise error_in(argument, f"{argument}: expected {expected}, got {type(result).__name__}")
    return _lines(argument, result, recording.frame.f_locals if recording.frame else {})


def _unwrapped(function: Any) -> Any:
    while isinstance(function, functools.partial):
        function = function.func
    return inspect.unwrap(function if inspect.isroutine(function) else type(function).__call__)


def _inputs(argument: str, function: Callable[..., Any], recording: Recording) -> dict[str, Any]:
    """A traced value for each parameter that has the name of an input."""
    wanted: list[str] = []
    for name, parameter in inspect.signature(function).parameters.items():
        if parameter.kind is parameter.VAR_KEYWORD:
            wanted += INPUTS[argument]
        elif name in INPUTS[argument]:
            wanted.append(name)
        elif parameter.default is parameter.empty:
            known = ", ".join(INPUTS[argument])
            raise error_in(argument, f"{argument}: expected parameters among {known}, or with a default, got `{name}`")

    def metric(name: str, default: float | None = None) -> Traced:
        quote = "'" if '"' in name else '"'
        return Traced(recording, f"metric({quote}{name}{quote}{'' if default is None else f', {float(default)!r}'})")

    return {name: metric if name == "metric" else Traced(recording, name) for name in wanted}


def _error_at_line(argument: str, cause: Exception) -> Error:
    """An error that quotes the innermost line of the user's own code."""
    packages = [sys.modules.get(name) for name in (__package__, "torch", "numpy")]
    libraries = tuple(os.path.dirname(package.__file__) + os.sep for package in packages if package and package.__file__)
    frames = [frame for frame in traceback.extract_tb(cause.__traceback__) if not frame.filename.startswith(libraries)]
    place = f"{os.path.basename(frames[-1].filename)}, line {frames[-1].lineno}, `{frames[-1].line}`: " if frames else ""
    problem = str(cause) if isinstance(cause, Untraceable) else f"{type(cause).__name__}: {cause}"
    return error_in(argument, f"{argument}: {place}{problem}")


def _lines(output: str, result: Traced, variables: Mapping[str, Any]) -> dict[str, str | float]:
    """A line for the result, for each variable with a traced value, and for each other value that is used twice."""
    names: dict[int, list[str]] = {result._number: [output]}
    named = [result]
    for name, value in variables.items():
        if isinstance(value, Traced) and value is not result and value._operation != name and name.isascii():
            is_taken = name in (output, "inf", *INPUTS[output])
            names.setdefault(value._number, []).append(f"{name}_" if is_taken else name)
            named.append(value)
    values, uses = _reachable(named)
    lines: dict[str, str | float] = {}
    expressions: dict[int, tuple[str, int]] = {}
    for value in values:
        text, precedence = _expression(value, expressions)
        is_shared = uses[value._number] > 1 and any(isinstance(operand, Traced) for operand in value._operands)
        own_names = names.get(value._number) or ([f"_part{len(lines)}"] if is_shared or len(text) > _EXPRESSION_LEN_MAX else [])
        lines.update(dict.fromkeys(own_names, text))
        expressions[value._number] = (own_names[0], _ATOM) if own_names and value._operands else (text, precedence)
    return lines


def _reachable(results: list[Traced]) -> tuple[list[Traced], collections.Counter[int]]:
    """The values on which `results` depend, each after its operands, and how often each is an operand."""
    found: dict[int, Traced] = {}
    uses: collections.Counter[int] = collections.Counter()
    pending = list(results)
    while pending:
        value = pending.pop()
        if value._number not in found:
            found[value._number] = value
            operands = [operand for operand in value._operands if isinstance(operand, Traced)]
            uses.update(operand._number for operand in operands)
            pending += operands
    return [found[number] for number in sorted(found)], uses


def _expression(value: Traced, earlier: Mapping[int, tuple[str, int]]) -> tuple[str, int]:
    """The text of a value, and the precedence of its outermost operator."""
    operation = value._operation
    operands = [earlier[operand._number] if isinstance(operand, Traced) else _number(operand) for operand in value._operands]

    def operand(position: int, least: int) -> str:
        text, precedence = operands[position]
        return text if precedence >= least else f"({text})"

    if operation == "constant":
        return operands[0]
    if operation not in _PRECEDENCE:
        return f"{operation}({', '.join(text for text, _ in operands)})" if operands else operation, _ATOM
    level = _PRECEDENCE[operation]
    if len(operands) == 1:
        return ("-" if operation == "negate" else "not ") + operand(0, level + 1), level
    groups_from_left = operation in ("+", "-", "*", "/", "and", "or")
    return f"{operand(0, level if groups_from_left else level + 1)} {operation} {operand(1, level + 1)}", level


def _number(number: float) -> tuple[str, int]:
    text = repr(number).removesuffix(".0")
    return text, _PRECEDENCE["negate"] if text.startswith("-") else _ATOM
