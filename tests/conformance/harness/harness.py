"""What the checks of all Python packages share. README.md says what a `checks.py` is."""

import asyncio
import contextlib
import importlib.metadata
import inspect
import json
import os
import re
import sys
import time
import traceback
import urllib.request
from pathlib import Path

HTTP = os.environ["STARLING_HTTP"]
"""A node of the mesh that is not the one with the model: `http://127.0.0.1:PORT`."""
BASE_URL = f"{HTTP}/v1"
MODEL = os.environ["STARLING_MODEL"]
KEY = "none"

QUESTION = "What is the capital of France?"
SYSTEM = "Answer in one sentence."
ENDLESS = "Write a very long story."
"""What the model answers for minutes."""

_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
_checks = []


def check(function):
    """A check, run in the order of the file. Its docstring says what a reader would not guess."""
    _checks.append(function)
    return function


def answers_under_way():
    """How many answers the server of the model is sampling, or has waiting."""
    headers = {"Authorization": f"Bearer {os.environ['STARLING_STATUS_KEY']}"}
    with _opener.open(urllib.request.Request(os.environ["STARLING_STATUS"], headers=headers), timeout=30) as answer:
        return sum(served["queue"] for served in json.load(answer)["serving"])


def wait_for_answers(count):
    """Waits until so many answers are under way: a call that was given up must not go on sampling."""
    for _ in range(200):
        now = answers_under_way()
        if now == count:
            return
        time.sleep(0.1)
    raise AssertionError(f"{now} answers are under way, expected {count}")


def raised(kind, call, *words):
    """The error of `kind` that `call` must raise, with each of `words` in its text."""
    try:
        result = call()
    except kind as error:
        missing = [word for word in words if word not in str(error)]
        assert not missing, f"expected {missing} in {error!r}"
        return error
    raise AssertionError(f"expected {kind.__name__}, got {result!r}")


def documented(route):
    """What docs/reference/compatibility.md says of each field of `route`: honoured, accepted or refused."""
    text = (Path(__file__).parents[3] / "docs/reference/compatibility.md").read_text()
    section = next(part for part in text.split("\n## ") if f"`POST {route}`" in part.splitlines()[0])
    rows = re.findall(r"^\| (`[^|]+) \| (honoured|accepted|refused) \|", section, re.MULTILINE)
    return {field: word for fields, word in rows for field in re.findall("`(.+?)`", fields)}


def check_fields(route, known, trials, send, refusal):
    """
    Whether every field that a package knows does what docs/reference/compatibility.md says.

    known: The names of the fields.
    trials: Arguments for `send`. The last one of each is the field that is tried, with a value that would change
        something; others are what it needs beside it.
    refusal: What `send` raises for a field that is refused.
    """
    said, wrong = documented(route), []
    trials = {list(arguments)[-1]: arguments for arguments in trials}
    for field in sorted(known):
        if field not in said or field not in trials:
            wrong.append(f"{field}: expected in the table and among the trials")
            continue
        try:
            send(**trials[field])
            refused = None
        except refusal as error:
            refused = str(error)
        if (refused is not None) != (said[field] == "refused") or (refused and field not in refused):
            wrong.append(f"{field}: said to be {said[field]}, was {refused or 'taken'}")
    assert not wrong, "\n".join([route, *wrong])


def main(package, without=()):
    """Runs the checks of `package`, a JSON line for each. `without` names those that a program of its kind cannot have."""
    version = importlib.metadata.version(package)
    print(json.dumps({"package": package, "version": version, "without": without}), flush=True)
    # One for all checks: clients close their connections in the loop that opened them.
    loop = asyncio.new_event_loop()
    for function in _checks:
        error, begun = None, time.monotonic()
        try:
            # What packages print would stand in our lines.
            with contextlib.redirect_stdout(sys.stderr):
                result = function()
                if inspect.iscoroutine(result):
                    loop.run_until_complete(result)
        except Exception:
            error = traceback.format_exc(limit=-3)
        seconds = round(time.monotonic() - begun, 1)
        print(json.dumps({"check": function.__name__, "seconds": seconds, "error": error}), flush=True)
