"""Prints the definition that `Tool.of` writes for each kind of type hint, with seeded values of that type."""

# Python 3.9 has no `X | Y` for values.
# ruff: noqa: UP007, UP045

import enum
import json
import pathlib
import random
import sys
from typing import Any, Literal, Optional, Union, get_args, get_origin

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "python"))

import starling  # noqa: E402

pick = random.Random(91).choice
TEXTS = ["Ulm", "", " two\nlines ", "é🙂", 'a "b"', "it's", "0x10", "(1)"]
# A format that writes strings without quotes cannot tell these from values of the type, where the hint allows both.
LOOKALIKES = {type(None): ["None", "null"], int: ["7"], float: ["1.10"], bool: ["true", "False"], list: ["[1]"], dict: ["{}"]}


class Colour(enum.Enum):
    RED = "red"
    GREEN = "green"


class Level(enum.Enum):
    LOW = 1
    HIGH = 2


PLAIN = [
    str, int, float, bool, Any, list, dict, tuple, Colour, Level, Literal["1", "b"], Literal[1, "b", True], list[str], list[Optional[int]],
    tuple[int, str], tuple[float, ...], dict[str, Optional[str]], dict[str, list[bool]], Union[int, str], Union[float, bool],
    Union[str, list[str]], Union[Colour, int],
]


def value_of(hint: Any, siblings: tuple = ()) -> Any:
    kind, parts = get_origin(hint) or hint, get_args(hint)
    if kind in (Union, Any):
        parts = parts or (str, *LOOKALIKES)
        return value_of(pick(parts), tuple(get_origin(part) or part for part in parts))
    if kind is Literal or isinstance(kind, enum.EnumMeta):
        return pick(parts or [member.value for member in kind])
    if kind is str:
        return pick(TEXTS + [text for other, texts in LOOKALIKES.items() if other not in siblings for text in texts])
    if kind is tuple and parts and ... not in parts:
        return [value_of(part) for part in parts]
    if kind in (list, tuple, dict):
        items = [value_of(parts[kind is dict] if parts else int) for _ in range(pick(range(3)))]
        return {f"k{index}": item for index, item in enumerate(items)} if kind is dict else items
    return pick({int: [0, -3, 2**40], float: [0.5, -2.0, 1e-07], bool: [True, False], type(None): [None]}[kind])


def case(hint: Any, values: list) -> tuple:
    def forecast(a):
        """Looks up.

        Args:
            a: Any.
        """

    forecast.__annotations__ = {"a": hint}
    return starling.Tool.of(forecast).definition, values


cases = [case(hint, [value_of(hint) for _ in range(8 if hint in (str, Any, Union[int, str]) else 2)]) for hint in PLAIN]
cases += [case(Optional[hint], [None, value_of(Optional[hint])]) for hint in PLAIN if hint is not Any]
# The draws may miss the texts that are most easily taken for other values.
cases += [case(str, ["None", "null", "1.10"]), case(Optional[str], ["Ulm", "1.10"])]
print(json.dumps([*cases, case(Optional[Any], [None]), case(type(None), [None]), case(Union[int, str], ["1.10", "None"])]))
