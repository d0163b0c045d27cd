"""Lists and runs the classes of tests in this directory, as the test program `python` of cargo and nextest.

It reads the files without importing them, because many import PyTorch or other packages that only their own tests have.
"""

import argparse
import ast
import dataclasses
import os
import pathlib
import shutil
import subprocess
import sys

DIRECTORY = pathlib.Path(__file__).absolute().parent
LIMIT_S = 180 * float(os.environ.get("STARLING_TEST_PATIENCE", 1))
# What `harness.needs` can name: its path if this machine has it, and how to get it.
REQUIREMENTS = {
    "engines": (os.environ.get("STARLING_TEST_PYTHON_ENGINE"), "`scripts/engine_cpu.sh` makes the Python for STARLING_TEST_PYTHON_ENGINE"),
    "llama.cpp": (os.environ.get("STARLING_TEST_LLAMA_CPP"), "`scripts/test_rest.sh` installs it with micromamba"),
    "bubblewrap": (shutil.which("bwrap"), "run `sudo apt-get install -y bubblewrap`"),
    "systemd": (shutil.which("systemd-analyze"), "run `sudo apt-get install -y systemd`"),
}


@dataclasses.dataclass
class Tests:
    file: pathlib.Path
    name: str
    methods: list[str]
    requirements: list[str]

    def __str__(self) -> str:
        return f"{self.file.stem}::{self.name}"

    def run(self) -> bool:
        """Runs the tests in a process of their own, and returns whether they passed or may be skipped."""
        for requirement in self.requirements:
            path, remedy = REQUIREMENTS[requirement]
            if not path:
                return self.skip(f"the requirement `{requirement}` is missing: {remedy}")
        python = REQUIREMENTS["engines"][0] if "engines" in self.requirements else sys.executable
        # `unittest.main` at the end of the file is not relied on, since a file without it would pass without a test.
        words = [str(python), "-m", "unittest", "-v", *(f"{self.file.stem}.{self.name}.{method}" for method in self.methods)]
        return subprocess.run(words, cwd=DIRECTORY, stdin=subprocess.DEVNULL, timeout=LIMIT_S, check=False).returncode == 0

    def skip(self, why: str) -> bool:
        print(f"SKIPPED in {self}: {why}", file=sys.stderr)
        if listing := os.environ.get("STARLING_TEST_SKIPPED"):
            with open(listing, "a") as skipped:
                skipped.write(f"{why}\t{self}\n")
        return os.environ.get("STARLING_TEST_SKIP") != "never"


def is_left_to_another_tier(definition: ast.ClassDef | ast.FunctionDef) -> bool:
    return any(ast.unparse(mark) in ("quick", "acceptance") for mark in definition.decorator_list)


def discover() -> list[Tests]:
    found = []
    for file in sorted(DIRECTORY.glob("*.py")):
        for tests in ast.parse(file.read_bytes()).body:
            if not isinstance(tests, ast.ClassDef) or is_left_to_another_tier(tests):
                continue
            functions = [it for it in tests.body if isinstance(it, ast.FunctionDef) and not is_left_to_another_tier(it)]
            calls = [mark for mark in tests.decorator_list if isinstance(mark, ast.Call) and ast.unparse(mark.func) == "needs"]
            requirements = [ast.literal_eval(argument) for call in calls for argument in call.args]
            if methods := [function.name for function in functions if function.name.startswith("test")]:
                found.append(Tests(file, tests.name, methods, requirements))
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("filters", nargs="*", help="parts of names such as `resuming::Team`")
    for flag in ("--list", "--exact", "--ignored", "--include-ignored", "--nocapture", "--quiet"):
        parser.add_argument(flag, action="store_true")
    for option in ("--format", "--test-threads"):
        parser.add_argument(option)
    parser.add_argument("--skip", action="append", default=[])
    options = parser.parse_intermixed_args()

    def matches(tests: Tests, filters: list[str]) -> bool:
        return any(str(tests) == text if options.exact else text in str(tests) for text in filters)

    selected = [] if options.ignored else [it for it in discover() if not options.filters or matches(it, options.filters)]
    selected = [tests for tests in selected if not matches(tests, options.skip)]
    if options.list:
        sys.stdout.writelines(f"{tests}: test\n" for tests in selected)
    elif failed := [str(tests) for tests in selected if not tests.run()]:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
