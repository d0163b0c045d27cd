"""Values that record what a function computes with them. They take the operations of tensors, under PyTorch's names."""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Callable, Mapping
from types import CodeType, FrameType
from typing import Any, NoReturn, Union

# The node accepts a quarter of this after it has merged equal operations. The bound only ends a runaway loop.
_OPERATIONS_MAX = 1024
_FLOAT32_MAX = 3.4028234663852886e38
_WHOLE_BATCH = "a formula cannot look at the whole batch"
_STATISTICS_OF_BATCH = ("quantile", "topk", "sort", "argsort", "median", "cov", "kthvalue", "percentile", "nanquantile")
_LOGICAL = ("<", "<=", ">", ">=", "==", "!=", "and", "or", "not", "isnan")
# Other names that PyTorch and NumPy have for the methods of `Traced`.
_ALIASES = {
    **{name: f"__{name}__" for name in ("add", "sub", "mul", "neg", "lt", "le", "gt", "ge", "eq", "ne")},
    "subtract": "__sub__",
    "multiply": "__mul__",
    "div": "__truediv__",
    "divide": "__truediv__",
    "true_divide": "__truediv__",
    "negative": "__neg__",
    "less": "__lt__",
    "greater": "__gt__",
    "less_equal": "__le__",
    "greater_equal": "__ge__",
    "logical_and": "__and__",
    "logical_or": "__or__",
    "logical_not": "__invert__",
    "clip": "clamp",
    "absolute": "abs",
    "power": "pow",
    "amin": "min",
    "amax": "max",
    "log_sigmoid": "logsigmoid",
}


class Untraceable(Exception):
    """A function did something that a formula cannot express. The message says what to write instead."""


class Recording:
    """What the values of one call of the user's function have in common."""

    def __init__(self, is_loss: bool, code: CodeType | None) -> None:
        self.is_loss = is_loss
        self._code = code
        self._numbers = itertools.count()
        # The function's frame keeps its local variables after the call, and these give the lines their names.
        self.frame: FrameType | None = None

    def next_number(self) -> int:
        frame: FrameType | None = sys._getframe()
        while self.frame is None and frame is not None:
            if frame.f_code is self._code:
                self.frame = frame
            frame = frame.f_back
        number = next(self._numbers)
        if number == _OPERATIONS_MAX:
            raise Untraceable("expected at most 256 distinct operations, got more than a thousand")
        return number


def _operator(symbol: str, *, is_reflected: bool = False) -> Callable[[Traced, Operand], Traced]:
    def method(self: Traced, other: Operand) -> Traced:
        return self._apply(symbol, other, self) if is_reflected else self._apply(symbol, self, other)

    return method


def _function(name: str) -> Callable[[Traced], Traced]:
    return lambda self: self._apply(name, self)


def _refusal(advice: str) -> Callable[..., NoReturn]:
    def method(*_: object, **__: object) -> NoReturn:
        raise Untraceable(advice)

    return method


class Traced:
    """An argument of a `loss` or `advantage` function. It acts like a tensor of one episode's tokens, or of one group's episodes."""

    def __init__(self, recording: Recording, operation: str, operands: tuple[Traced | float, ...] = ()) -> None:
        self._recording = recording
        # An operator, a function's name, or without operands the text of an input.
        self._operation = operation
        self._operands = operands
        self._number = recording.next_number()
        passes_gradient = operation not in (*_LOGICAL, "detach") and any(isinstance(it, Traced) and it._has_gradient for it in operands)
        self._has_gradient: bool = passes_gradient or operation in ("logp", "entropy")

    def _apply(self, operation: str, *operands: Operand) -> Traced:
        result = Traced(self._recording, operation, tuple(self._operand(operand) for operand in operands))
        torch = sys.modules.get("torch")
        if torch is not None and result._has_gradient and not torch.is_grad_enabled():
            return Traced(self._recording, "detach", (result,))
        return result

    def _operand(self, value: Any) -> Traced | float:
        if isinstance(value, Traced):
            if value._recording is not self._recording:
                raise Untraceable("expected values from this function's own arguments, got one that an earlier call has kept")
            return value
        try:
            number = math.nan if isinstance(value, (str, bytes)) else float(value)
        except (TypeError, ValueError, RuntimeError):
            number = math.nan
        if math.isnan(number):
            raise Untraceable(f"expected a single number or a value computed from the function's arguments, got {value!r:.60}")
        return number

    __add__ = _operator("+")
    __radd__ = _operator("+", is_reflected=True)
    __sub__ = _operator("-")
    __rsub__ = _operator("-", is_reflected=True)
    __mul__ = _operator("*")
    __rmul__ = _operator("*", is_reflected=True)
    __truediv__ = _operator("/")
    __rtruediv__ = _operator("/", is_reflected=True)
    __pow__ = pow = _operator("**")
    __rpow__ = _operator("**", is_reflected=True)
    __lt__ = _operator("<")
    __le__ = _operator("<=")
    __gt__ = _operator(">")
    __ge__ = _operator(">=")
    __eq__ = _operator("==")  # type: ignore[assignment]
    __ne__ = _operator("!=")  # type: ignore[assignment]
    __hash__ = object.__hash__
    __and__ = __rand__ = _operator("and")
    __or__ = __ror__ = _operator("or")
    __invert__ = _function("not")
    __neg__ = _function("negate")
    __abs__ = abs = _function("abs")
    exp = _function("exp")
    log = _function("log")
    sqrt = _function("sqrt")
    sigmoid = _function("sigmoid")
    tanh = _function("tanh")
    detach = _function("detach")
    isnan = _function("isnan")
    minimum = _operator("min")
    maximum = _operator("max")

    __bool__ = _refusal(
        "`if`, `and`, `or`, `not`, `min` and `max` of Python need a value, but the function only runs once, to record its formula: "
        "write torch.where(condition, a, b) or starling.where(condition, a, b), `&`, `|`, `~`, a.minimum(b) or a.maximum(b)"
    )
    __float__ = __int__ = item = tolist = _refusal(
        "the function only runs once, to record its formula, and its values are no numbers: write x.exp() or torch.exp(x) "
        "in place of math.exp(x), and assign a value to a variable to get it as a metric"
    )
    __len__ = __iter__ = size = numel = _refusal(
        "a formula has no loops and no shapes: write x.sum(-1) for a sum, and x.ones_like().sum(-1) for the number of values"
    )
    __setitem__ = _refusal("a formula cannot assign to a selection: write x = torch.where(condition, new, x)")

    def __getitem__(self, index: object) -> Traced:
        parts = index if isinstance(index, tuple) else (index,)
        if all(part is None or part is Ellipsis or (isinstance(part, slice) and part == slice(None)) for part in parts):
            return self
        raise Untraceable("a formula cannot select values: write torch.where(condition, x, 0)")

    def __getattr__(self, name: str) -> Any:
        if name in _ALIASES:
            return getattr(self, _ALIASES[name])
        if name in ("dtype", "device"):
            return None
        if name.startswith("_"):
            raise AttributeError(name)
        if name == "shape":
            self.size()
        if name in _STATISTICS_OF_BATCH:
            raise Untraceable(f"`{name}`: {_WHOLE_BATCH}; write mean, sum, std, min or max of one episode or one group")
        raise Untraceable(f"a formula has no operation `{name}`: write it with arithmetic, exp, log, sqrt, sigmoid, clamp and where")

    def _unchanged(self, *_: object, **__: object) -> Traced:
        return self

    unsqueeze = squeeze = expand_as = clone = contiguous = double = _unchanged

    def to(self, *targets: object, **named: object) -> Traced:
        kinds = " ".join(str(target) for target in (*targets, *named.values()) if not isinstance(target, Traced))
        if "bool" in kinds:
            return self != 0
        if ("int" in kinds or "long" in kinds) and self._operation not in _LOGICAL:
            raise Untraceable("a formula cannot round to whole numbers: write torch.where(condition, 1, 0)")
        return self

    def long(self) -> Traced:
        return self.to("long")

    def clamp(self, min: Operand | None = None, max: Operand | None = None) -> Traced:
        return self._apply("clip", self, -math.inf if min is None else min, math.inf if max is None else max)

    def clamp_min(self, min: Operand) -> Traced:
        return self.clamp(min=min)

    def clamp_max(self, max: Operand) -> Traced:
        return self.clamp(max=max)

    def where(self, condition: Operand, other: Operand) -> Traced:
        return self._apply("where", condition, self, other)

    def masked_fill(self, mask: Operand, value: Operand) -> Traced:
        return self._apply("where", mask, value, self)

    def nan_to_num(self, nan: float = 0.0, posinf: float = _FLOAT32_MAX, neginf: float = -_FLOAT32_MAX) -> Traced:
        number = self.masked_fill(self.isnan(), nan)
        return number.masked_fill(number == math.inf, posinf).masked_fill(number == -math.inf, neginf)

    def relu(self, inplace: bool = False) -> Traced:
        return self.where(self > 0, 0)

    def square(self) -> Traced:
        return self**2

    def sign(self) -> Traced:
        return (self > 0) - (self < 0)

    def expm1(self) -> Traced:
        return self.exp() - 1

    def log1p(self) -> Traced:
        return (1 + self).log()

    def softplus(self) -> Traced:
        return self.where(self > 20, self.exp().log1p())

    def logsigmoid(self) -> Traced:
        return -(-self).softplus()

    def full_like(self, fill_value: float, **_: object) -> Traced:
        return self._apply("constant", fill_value)

    def ones_like(self, **_: object) -> Traced:
        return self.full_like(1)

    def zeros_like(self, **_: object) -> Traced:
        return self.full_like(0)

    def _reduce(self, name: str, dim: int | None, options: Mapping[str, Any]) -> Traced:
        dim = options.get("axis", dim)
        if unknown := options.keys() - {"axis", "keepdim", "keepdims", "dtype"}:
            raise Untraceable(f"`{name}` of a formula has no argument `{min(unknown)}`")
        # In a paper's code the tokens are a matrix with a row for each episode, so these would mean something else here.
        if self._recording.is_loss and dim not in (-1, 1):
            raise Untraceable(
                f"`{name}` without `dim=-1` ranges over the batch, and {_WHOLE_BATCH}: write x.{name}(-1) for one episode. "
                "Return the loss of each token, which the job's `aggregation` averages"
            )
        return self._apply(name, self)

    def mean(self, dim: int | None = None, **options: Any) -> Traced:
        return self._reduce("mean", dim, options)

    def sum(self, dim: int | None = None, **options: Any) -> Traced:
        return self._reduce("sum", dim, options)

    def std(self, dim: int | None = None, unbiased: bool = True, **options: Any) -> Traced:
        correction = options.pop("correction", options.pop("ddof", int(unbiased)))
        of_sample = self._reduce("std", dim, options)
        if correction == 1:
            return of_sample
        count = self.ones_like().sum(-1)
        return of_sample * ((count - 1) / (count - correction)).sqrt()

    def var(self, dim: int | None = None, unbiased: bool = True, **options: Any) -> Traced:
        return self.std(dim, unbiased, **options) ** 2

    def min(self, dim: Any = None, **options: Any) -> Traced:
        """As in PyTorch, a whole number is a dimension, and any other argument is a second value."""
        return self._reduce("min", dim, options) if dim is None or isinstance(dim, int) else self.minimum(dim)

    def max(self, dim: Any = None, **options: Any) -> Traced:
        return self._reduce("max", dim, options) if dim is None or isinstance(dim, int) else self.maximum(dim)

    @property
    def values(self) -> Traced:
        return self

    @classmethod
    def __torch_function__(cls, function: Any, types: object, args: tuple[Any, ...] = (), kwargs: Mapping[str, Any] | None = None) -> Any:
        named = dict(kwargs or {})
        if function.__name__ == "where" and function.__qualname__.startswith("Tensor"):
            args = (*args[1:2], args[0], *args[2:])
        return _call(function.__name__, (named.pop("input"), *args) if "input" in named and not args else args, named)

    def __array_ufunc__(self, function: Any, method: str, *args: Any, **named: Any) -> Any:
        return _call(function.__name__ if method == "__call__" else method, args, named)

    def __array_function__(self, function: Any, types: object, args: tuple[Any, ...], named: Mapping[str, Any]) -> Any:
        defaults = {"ddof": 0} if function.__name__ in ("std", "var") else {}
        return _call(function.__name__, args, {**defaults, **named})

    # It comes last, because its name hides the built-in type from later annotations.
    float = _unchanged


Operand = Union[Traced, float]


def _call(name: str, args: tuple[Any, ...], named: Mapping[str, Any]) -> Any:
    """Records a function of PyTorch or NumPy, of which any argument may be the traced one."""
    traced = next((value for value in (*args, *named.values()) if isinstance(value, Traced)), None)
    if traced is None or not args:
        raise Untraceable(f"a formula has no operation `{name}` with these arguments")
    if name == "where":
        return where(*args, **named)
    first = args[0] if isinstance(args[0], Traced) else traced.full_like(args[0])
    return getattr(first, name)(*args[1:], **named)


def where(condition: Operand, input: Operand, other: Operand) -> Operand:
    """`input` where `condition` holds and `other` elsewhere, for `loss` and `advantage` functions that do not import PyTorch."""
    if isinstance(condition, Traced):
        return condition._apply("where", condition, input, other)
    return input if condition else other
