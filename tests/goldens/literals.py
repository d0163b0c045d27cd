"""Prints seeded Python literals in many spellings, each with the JSON of `ast.literal_eval`, or null if there is none."""

import ast
import json
import random
import warnings

pick = random.Random(91).choice
SPACES = ["", "", "", " ", "  ", "\n", "\t", " # a 'comment', too\n", "\\\n", "\r\n"]
PIECES = [
    *"ab Z09é🙂#,:=()[]{}/\t", "\\\\", "\\'", '\\"', "\\\n", "None",
    *r"\a \b \f \n \r \t \v \0 \12 \101 \777 \8 \x41 \xe9 \u00e9 \u2028 \U0001F600 \ud83d\ude00 \d \/ \é".split(),  # noqa: SIM905
    r"\N{BULLET}", r"\N{greek small letter alpha}", r"\N{CJK UNIFIED IDEOGRAPH-4E2D}",
]
REFUSED = [
    "", "b'a'", "1j", "1+2", "--1", "-True", "-'a'", "-(1,)", "1e999", "007", "1__0", "1_", "1_.5", "1._5", "1e", "0x", "0b2", "1.2.3", ".",
    "...", "x", "Truee", "[1", "[1 2]", "[,]", "(,)", "[1,,]", "{1: 2, 3}", "{'a'}: 1", "{(1,): 2}", "{[]: 1}", "'a", "'''a''", "ur'a'",
    "f'{x}'", "'a' * 2", "[*[1]]", r"'\x4'", r"'\u12'", r"'\U00110000'", r"'\ud83d'", r"'\N{NO SUCH NAME}'", r"'\N'", r"r'\'",
]


def digits(alphabet: str = "0123456789") -> str:
    return "_".join("".join(pick(alphabet) for _ in range(pick([1, 1, 2, 3, 12]))) for _ in range(pick([1, 1, 2, 3])))


def number() -> str:
    exponent = pick("eE") + pick(["", "+", "-"]) + pick(["0", "7", "1_2", "099"])
    written = pick([
        pick("123456789") + digits(), digits("0"), pick(["0x", "0X_"]) + digits("0123456789abcdefE"),
        pick(["0o", "0O"]) + digits("01234567"), pick(["0b", "0B_"]) + digits("01"), digits() + exponent,
        pick([f"{digits()}.", f".{digits()}", f"{digits()}.{digits()}"]) + pick(["", exponent]),
    ])
    return pick(["{}", "{}", "{}", "-{}", "+{}", "- {}", "-({})"]).format(written)


def string() -> str:
    quote = pick(["'", '"', "'" * 3, '"' * 3])
    pieces = [*PIECES, "'" if quote[0] == '"' else '"', *(["\n", "\r\n", quote[:2] + "."] if len(quote) == 3 else [])]
    written = pick(["", "", "", "r", "R", "u", "U"]) + quote + "".join(pick(pieces) for _ in range(pick(range(7)))) + quote
    return written + " " + pick(SPACES) + string() if pick(range(6)) == 0 else written


def literal(depth: int) -> str:
    kind = pick(["number", "string", "string", "constant", *(["[]", "()", "{}"] if depth else [])])
    if kind not in ("[]", "()", "{}"):
        return number() if kind == "number" else string() if kind == "string" else pick(["True", "False", "None"])
    keys = [pick(["'k{}'", "{}", "{}.5"]).format(index) + pick(SPACES) + ":" if kind == "{}" else "" for index in range(pick(range(4)))]
    items = [key + pick(SPACES) + literal(depth - 1) + pick(SPACES) for key in keys]
    return kind[0] + ",".join(items) + pick(["", "," if items else ""]) + pick(SPACES) + kind[1]


def as_json(text: str) -> "str | None":
    try:
        written = json.dumps(ast.literal_eval(text), allow_nan=False)
        # UTF-8 has no lone surrogates.
        return json.dumps(json.loads(written), ensure_ascii=False).encode().decode()
    except (SyntaxError, ValueError, TypeError):
        return None


warnings.simplefilter("ignore")
texts = [f"({literal(3)})" for _ in range(10_000)]
print(json.dumps([(text, as_json(text)) for text in texts + REFUSED]))
