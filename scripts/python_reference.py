#!/usr/bin/env python3
"""python_reference.py [--check]: writes docs/reference/python.md from the signatures and docstrings of the package.

With --check it only fails if the page is not current.
"""

import ast
import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PACKAGE = ROOT / "python/starling"
PAGE = ROOT / "docs/reference/python.md"
HEAD = """# Python package

`make reference` generates this page from the package's source.
[Training from Python](../training/python.md) explains how to use it.
"""
SETTINGS_HEAD = """## Settings

The types whose names end in `Settings` are in `starling.settings`, so that editors can complete and check their keys.
They are ordinary dicts with the keys of [the job file](job-file.md), and a key that is `None` keeps its default.
The signatures above also use these aliases:
"""
SECTIONS = {
    "Training": "train preview attach resume evaluate jobs install_engines copy_model drop_model where TaskSet Job Step Evaluation Preview",
    "Agents": "run Episode Message Result Environment Verifiers Tool ToolRun",
    "Live traffic": "rate",
    "Studies": "study Study Trial Conclusion",
    "Exceptions": "Error EpisodeError BudgetExceeded ModelError Unavailable",
}
# Users get these objects from functions, and do not construct them.
NOT_CONSTRUCTED = {"Job", "Study"}
LINE_CHARS_MAX = 100


def code(node: ast.AST) -> str:
    return ast.unparse(node).replace("'", '"')


def table(header: list[str], rows: list[list[str]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |\n" for line in lines)


def described(node: ast.ClassDef | ast.FunctionDef) -> list[str]:
    """The docstring's text, and its section `Args:` as a table."""
    text, _, arguments = (ast.get_docstring(node) or "").partition("Args:\n")
    entries = re.findall(r"^    (\w+): (.*(?:\n        .*)*)", arguments, re.MULTILINE)
    rows = [[f"`{name}`", " ".join(meaning.split())] for name, meaning in entries]
    return [text.strip() + "\n"] * bool(text) + [table(["argument", "meaning"], rows)] * bool(rows)


def signature(name: str, function: ast.FunctionDef) -> str:
    arguments = function.args
    defaults = [None] * (len(arguments.args) - len(arguments.defaults)) + list(arguments.defaults)

    def parameter(argument: ast.arg, default: ast.expr | None) -> str:
        return code(argument) + (f" = {code(default)}" if default else "")

    parameters = [parameter(argument, default) for argument, default in zip(arguments.args, defaults) if argument.arg != "self"]
    parameters += ["*"] * bool(arguments.kwonlyargs)
    parameters += [parameter(argument, default) for argument, default in zip(arguments.kwonlyargs, arguments.kw_defaults)]
    parameters += [f"**{code(arguments.kwarg)}"] if arguments.kwarg else []
    result = f" -> {code(function.returns)}" if function.returns and function.name != "__init__" else ""
    text = f"{name}({', '.join(parameters)}){result}"
    if any(code(decorator) == "property" for decorator in function.decorator_list) and function.returns:
        text = f"{name}: {code(function.returns)}"
    elif len(text) > LINE_CHARS_MAX:
        text = f"{name}(\n" + "".join(f"    {parameter},\n" for parameter in parameters) + f"){result}"
    return f"```python\n{text}\n```\n"


def attributes(definition: ast.ClassDef, definitions: dict[str, ast.ClassDef | ast.FunctionDef]) -> list[list[str]]:
    """The annotated attributes with the strings below them, also those of private base classes."""
    bases = [definitions.get(code(base)) for base in definition.bases if code(base).startswith("_")]
    rows = [row for base in bases if isinstance(base, ast.ClassDef) for row in attributes(base, definitions)]
    for statement, following in zip(definition.body, [*definition.body[1:], None]):
        if isinstance(statement, ast.AnnAssign) and not code(statement.target).startswith("_"):
            below = following.value if isinstance(following, ast.Expr) else None
            meaning = " ".join(str(below.value).split()) if isinstance(below, ast.Constant) else ""
            rows.append([f"`{code(statement.target)}`", f"`{code(statement.annotation)}`", meaning])
    return rows


def inherited(definition: ast.ClassDef, definitions: dict[str, ast.ClassDef | ast.FunctionDef]) -> list[str]:
    """The sentence that names the public base classes, if there are any."""
    bases = [f"`{code(base)}`" for base in definition.bases if code(base) in definitions and not code(base).startswith("_")]
    return [f"It extends {' and '.join(bases)}.\n"] if bases else []


def entry(name: str, definitions: dict[str, ast.ClassDef | ast.FunctionDef]) -> list[str]:
    definition = definitions[name]
    if isinstance(definition, ast.FunctionDef):
        return [f"### {name}\n", signature(f"starling.{name}", definition), *described(definition)]
    methods = {method.name: method for method in definition.body if isinstance(method, ast.FunctionDef)}
    blocks = [f"### {name}\n"]
    if "__init__" in methods and name not in NOT_CONSTRUCTED:
        blocks.append(signature(f"starling.{name}", methods["__init__"]))
    blocks += described(definition) + inherited(definition, definitions)
    if rows := attributes(definition, definitions):
        columns = 3 if any(meaning for _, _, meaning in rows) else 2
        blocks.append(table(["name", "type", "meaning"][:columns], [row[:columns] for row in rows]))
    for method in methods.values():
        if not method.name.startswith("_") or method.name == "__iter__":
            blocks += [signature(f"{name}.{method.name}", method), *described(method)]
    return blocks


def page() -> str:
    modules = {file.name: ast.parse(file.read_text(encoding="utf-8")) for file in sorted(PACKAGE.glob("*.py"))}
    statements = [statement for module in modules.values() for statement in module.body]
    definitions = {it.name: it for it in statements if isinstance(it, (ast.ClassDef, ast.FunctionDef))}
    lists = [it.value for it in modules["__init__.py"].body if isinstance(it, (ast.Assign, ast.AugAssign))]
    exported = {name for names in lists for name in ast.literal_eval(names)}
    if unlisted := exported ^ set(" ".join(SECTIONS.values()).split()):
        sys.exit(f"python_reference.py: SECTIONS and the package's __all__ differ in {sorted(unlisted)}")

    blocks = [HEAD]
    for title, names in SECTIONS.items():
        blocks += [f"## {title}\n", *(block for name in names.split() for block in entry(name, definitions))]
    settings = modules["settings.py"].body
    aliases = [code(it) for it in settings if isinstance(it, ast.Assign) and code(it.value).startswith("Union[")]
    blocks += [SETTINGS_HEAD, "```python\n" + "\n".join(aliases) + "\n```\n"]
    return "\n".join(blocks)


if __name__ == "__main__":
    if sys.argv[1:] != ["--check"]:
        PAGE.write_text(page(), encoding="utf-8")
    elif PAGE.read_text(encoding="utf-8") != page():
        sys.exit(f"{PAGE.relative_to(ROOT)} is not current: run scripts/python_reference.py")
