#!/usr/bin/env python3
"""Trains a model in one of the environments beside this file, or by one of the agents in ../agents, on this machine alone.

    try.py inbox
    try.py frozen_lake --model my-model.gguf --steps 20 --out my-lake

Installs the environment's packages into a place of its own, starts a node that is server and client, submits job.toml, prints
each step, compares the model before and after on held-out tasks, and keeps it as a Hugging Face folder. Without --model it
fetches SmolLM2-135M-Instruct. Needs Python 3.9 and the `starling` binary (--starling, else from PATH or target/release).
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parent.parent
MODEL = "SmolLM2-135M-Instruct"
# Whoever hears nothing for longer thinks that it hangs.
SILENCE_MAX_S = 8
LOOK_EVERY_S = 0.5
NODE_START_TIME_MAX_S = 120
# A model that has just come may not be known everywhere in the node yet.
SUBMISSIONS_MAX = 5
# Each look is a process.
LOOK_AT_AGENTS_EVERY_S = 2
# So many failures, and no episode that ended, are no accident.
FAILURES_MAX = 16
# Failures of the program or of what it works with, as `starling status` counts them; the others are the mesh's business.
FAILED = ("launch", "exit", "report", "agent", "environment", "worker_gone", "wrong_episode", "time_limit", "limit", "output_limit")
# What a node says of the mesh that has no other one.
ALONE = "this is the mesh's only node"

# One clock for all waits: else the silences of two in a row add up.
last_said = time.monotonic()


def say(text: str) -> None:
    global last_said
    last_said = time.monotonic()
    print(text, flush=True)


def wait(process: subprocess.Popen, doing: Callable[[], str]) -> int:
    """The exit code of a process; says what it does whenever nothing was said for a while."""
    begun = time.monotonic()
    try:
        while process.poll() is None:
            time.sleep(LOOK_EVERY_S)
            now = time.monotonic()
            if now - last_said >= SILENCE_MAX_S:
                say(f"{doing()} ({now - begun:.0f} s)")
    finally:
        if process.poll() is None:
            process.terminate()
            process.wait()
    return process.returncode


def environment(folder: pathlib.Path, place: pathlib.Path) -> pathlib.Path:
    """The Python of a virtual environment with what `folder` requires, made once; this one where it requires nothing."""
    requirements = folder / "requirements.txt"
    if not requirements.exists():
        return pathlib.Path(sys.executable)
    wanted = requirements.read_text()
    python, made = place / "bin" / "python", place / "requirements.txt"
    if made.exists() and made.read_text() == wanted:
        return python
    say(f"installing {', '.join(line for line in wanted.split() if '==' in line)}")
    making = subprocess.Popen([sys.executable, "-m", "venv", "--clear", str(place)])
    if wait(making, lambda: "making a Python environment for them") != 0:
        sys.exit("python3 cannot make virtual environments: Debian and Ubuntu have that in the package python3-venv")
    pip: list[str | pathlib.Path] = [python, "-m", "pip", "install", "--disable-pip-version-check", "--progress-bar=off"]
    pip += ["-r", requirements, *(["--no-deps"] if "--no-deps" in wanted else [])]
    log = place / "pip.log"

    def newest() -> str:
        return next((line.strip()[:120] for line in reversed(log.read_text(errors="replace").split("\n")) if line.strip()), "pip starts")

    with open(log, "w") as out:
        code = wait(subprocess.Popen(pip, stdout=out, stderr=out), newest)
    if code != 0:
        sys.exit(f"pip could not install {requirements}:\n{log.read_text(errors='replace')[-2000:]}")
    made.write_text(wanted)
    return python


class Node:
    """A running node that is server and client of a mesh of its own."""

    def __init__(self, binary: str, data: str, log: pathlib.Path, env: dict[str, str], options: list[str]) -> None:
        self.command = [binary, "--data", data]
        self.env, self.log = env, log
        with open(log, "w") as out:
            # In a session of its own Ctrl-C does not end it, so that what was trained so far can be kept.
            run = [*self.command, "node", "run", "--role", "server,client", "--http", "127.0.0.1:0", *options]
            self.process = subprocess.Popen(run, env=env, stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True)

    def start(self, *words: str, **how: Any) -> subprocess.Popen:
        return subprocess.Popen([*self.command, *words], env=self.env, **how)

    def ask(self, *words: str) -> dict[str, Any]:
        """What a command prints as JSON; nothing where it fails."""
        done = subprocess.run([*self.command, "--json", *words], env=self.env, capture_output=True, text=True)
        return json.loads(done.stdout) if done.returncode == 0 else {}

    def doing(self) -> str:
        said = self.ask("status").get("doing", ["the node starts"])
        return "; ".join(line for line in said if line != ALONE) or "the node has nothing to do"

    def fail(self, why: str) -> None:
        """Ends this program with what the node said last."""
        sys.exit(f"{why.strip()}\n{self.log.read_text(errors='replace')[-2000:]}")

    def submit(self, job: pathlib.Path) -> dict[str, Any]:
        """Submits a job once the node answers and has read its model."""
        until = time.monotonic() + NODE_START_TIME_MAX_S
        while not self.ask("status"):
            if self.process.poll() is not None or time.monotonic() > until:
                self.fail("the node did not start:")
            say("the node starts")
            time.sleep(SILENCE_MAX_S / 4)
        for tries_left in reversed(range(SUBMISSIONS_MAX)):
            with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as errors:
                code = wait(self.start("--json", "job", "submit", str(job), stdout=out, stderr=errors), self.doing)
                out.seek(0)
                errors.seek(0)
                said = errors.read()
                if code == 0:
                    return json.loads(out.read())
            if code == 2:
                sys.exit(said)  # the file is to blame, and the node has nothing to add
            if self.process.poll() is not None or not tries_left:
                self.fail(said)
            time.sleep(LOOK_EVERY_S)
        raise AssertionError("the last try returns or ends")

    def watch(self, job: str) -> None:
        """Prints each step until the job is over; an agent that fails is told at once, and one that only fails ends it."""
        watching = self.start("job", "watch", job)
        try:
            failures = 0
            while watching.poll() is None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    watching.wait(LOOK_AT_AGENTS_EVERY_S)
                agents = self.ask("status").get("agents") or {}
                failed = sum(agents.get("aborted", {}).get(cause, 0) for cause in FAILED)
                if failed and not failures:
                    say(f"an episode failed: {agents['last_failure']}")
                failures = failed
                if failed >= FAILURES_MAX and not agents["ended"]:
                    sys.exit(f"all of the first {failed} episodes failed")
            if failures:
                say(f"{failures} episodes failed")
            if watching.returncode != 0:
                self.fail("the job cannot be watched any more:")
        finally:
            watching.terminate()
            watching.wait()

    def end(self) -> None:
        self.process.terminate()
        self.process.wait()


def compared(evaluations: list[dict[str, Any]]) -> Iterator[str]:
    """A line for each set of held-out tasks: how good the model was at the start and is at the end, and whether that may be chance."""
    if len(evaluations) < 2:
        return
    first, last = evaluations[0]["scores"], evaluations[-1]["scores"]
    for name in first.keys() & last.keys():
        before, after = first[name], last[name]
        gain = after["mean"] - before["mean"]
        # The 95 % interval of a difference of two independent means.
        chance = math.hypot(before["ci95"], after["ci95"])
        if not before["mean"] and not after["mean"]:
            verdict = "none earned anything"
        elif gain > chance:
            verdict = "better"
        elif -gain > chance:
            verdict = "worse"
        else:
            verdict = f"so few cannot tell whether it changed: a difference below {chance:.2f} may be chance"
        yield (
            f"held-out tasks of {name}: {before['mean']:.2f} ± {before['ci95']:.2f} before, "
            f"{after['mean']:.2f} ± {after['ci95']:.2f} after, {after['samples']} episodes each: {verdict}"
        )


def empty_folder(name: str, wanted: pathlib.Path | None) -> pathlib.Path:
    """Where the model and the log go."""
    if wanted is None:
        taken = 1
        wanted = pathlib.Path(f"trained-{name}")
        while wanted.exists():
            taken += 1
            wanted = pathlib.Path(f"trained-{name}-{taken}")
    elif wanted.exists() and (not wanted.is_dir() or any(wanted.iterdir())):
        sys.exit(f"--out {wanted}: expected an empty folder, or none yet")
    wanted.mkdir(parents=True, exist_ok=True)
    return wanted


def job_file(folder: pathlib.Path, steps: int | None, samples: int | None) -> str:
    """The text of the environment's job for another folder, with these numbers instead of its own."""

    def found(word: re.Match[str]) -> str:
        path = folder / word[1]
        return json.dumps(str(path)) if re.search(r"[./]", word[1]) and path.exists() else word[0]

    text = re.sub(r'"([^"\n]*)"', found, (folder / "job.toml").read_text())
    for key, value in (("steps", steps), ("samples", samples)):
        if value is not None:
            text = re.sub(rf"(?m)^{key} = .*", f"{key} = {value}", text)
    return text


def starling(named: str | None) -> str:
    built = ROOT / "target" / "release" / "starling"
    binary = shutil.which(named or "starling") or (str(built) if named is None and built.exists() else None)
    return binary or sys.exit(f"{named or 'starling'}: there is no such program; `make build` makes target/release/starling")


def interrupt(*_: object) -> None:
    raise KeyboardInterrupt


def main() -> None:
    folders = {path.parent.name: path.parent for place in (HERE, HERE.parent / "agents") for path in sorted(place.glob("*/job.toml"))}
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0] if __doc__ else None)
    parser.add_argument("environment", choices=folders)
    parser.add_argument("--model", help=f"a Hugging Face folder or a GGUF file; left out, {MODEL} is fetched into ./models")
    parser.add_argument("--out", type=pathlib.Path, metavar="DIR", help="for the trained model and the log; else ./trained-ENVIRONMENT")
    parser.add_argument("--steps", type=int, help="instead of the job's own number")
    parser.add_argument("--samples", type=int, help="episodes of held-out tasks, before and after, instead of the job's own number")
    parser.add_argument("--slots", type=int, default=4, help="episodes at once")
    parser.add_argument("--sandbox", action="store_true", help="runs the agent in Starling's sandbox")
    parser.add_argument("--starling", help="the binary")
    parser.add_argument("--installed", type=pathlib.Path, default=HERE / ".installed", help="where packages go")
    args = parser.parse_args()
    folder, binary = folders[args.environment], starling(args.starling)
    for name in ("SIGTERM", "SIGHUP"):
        signal.signal(getattr(signal, name), interrupt)
    if args.model is None:
        args.model = pathlib.Path("models", MODEL)
        fetching = subprocess.Popen([ROOT / "scripts" / "fetch_models.sh", args.model.parent, MODEL])
        if wait(fetching, lambda: f"fetching {MODEL}") != 0:
            sys.exit(f"{MODEL} could not be fetched: give a model by --model")
    if not os.path.exists(args.model):
        sys.exit(f"--model {args.model}: there is no such file or folder")
    python = environment(folder, args.installed.resolve() / args.environment)
    out = empty_folder(args.environment, args.out)

    with tempfile.TemporaryDirectory(prefix="starling-try-") as data, contextlib.ExitStack() as ending:
        # Tasks are made by `python3`, which is to be the one with the packages.
        env = {**os.environ, "PATH": f"{python.parent}{os.pathsep}{os.environ['PATH']}", "STARLING_GAMES": data}
        job = pathlib.Path(data, "job.toml")
        job.write_text(job_file(folder, args.steps, args.samples))
        agent = ["--agent", f"'{python}' agent.py", "--agent-dir", str(folder), "--agent-mode", "worker", "--agent-env", "STARLING_GAMES"]
        agent += ["--agent-sandbox", "--agent-read", str(HERE.parent / "helpers")] if args.sandbox else []
        options = ["--model", f"smollm2={os.path.abspath(args.model)}", "--slots", str(args.slots), *agent]
        say(f"{args.model} learns {args.environment} on this machine; the log is {out / 'log'}")
        node = Node(binary, data, out / "log", env, options)
        ending.callback(node.end)
        submitted = node.submit(job)
        if rate := submitted.get("learning_rate"):
            say(f"learning rate {rate:g}, by the model's size")
        interrupted = False
        try:
            node.watch(submitted["job"])
        except KeyboardInterrupt:
            interrupted = True
        [done] = [job for job in node.ask("job", "list")["jobs"] if job["job"] == submitted["job"]]
        if interrupted:
            say("interrupted: what was trained so far is kept" if done["steps"] else "interrupted before the first step")
        for line in compared(done["evaluations"]):
            say(line)
        if not done["evaluations"] and not interrupted:
            say("the job has no held-out tasks: only the steps' rewards say whether it learned")
        if done["steps"]:
            node.start("job", "report", submitted["job"], "--out", str(out / "report")).wait()
            writing = node.start("checkpoint", "export", submitted["model"], "--out", str(out / "model"))
            if wait(writing, lambda: "writing the model") == 0:
                say(f"Talk to it: starling node run --model {args.environment}={out / 'model'}")
    if interrupted:
        sys.exit(130)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("interrupted")
