"""Coding agents on coding tasks: what claude_code and codex have in common.

An episode gets a folder of its own: `repository` with the files of the task's line, and `home`, so that the user's
configuration is neither read nor written. The program works in the repository until it ends or its time is over; the reward
is 1 if the task's test then passes. docs/training/coding-agents.md says how to use it, and what a task's line has.
"""

import contextlib
import dataclasses
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from typing import IO

import starling

PROGRAM_TIME_MAX_S = 600
TEST_TIME_MAX_S = 60
TEST = "python3 -m unittest -q"
COMMIT = {"NAME": "task", "EMAIL": "task@localhost", "DATE": "2026-01-01T00:00:00Z"}
# Of what a program prints, the end is read.
OUTPUT_LEN_BYTES_MAX = 2 << 20


@dataclasses.dataclass(frozen=True)
class Place:
    """The episode's folder."""

    folder: pathlib.Path

    @property
    def repository(self) -> pathlib.Path:
        return self.folder / "repository"

    @property
    def home(self) -> pathlib.Path:
        return self.folder / "home"

    @property
    def temporary(self) -> pathlib.Path:
        return self.folder / "tmp"

    @property
    def is_sandboxed(self) -> bool:
        """Whether the node's sandbox (--agent-sandbox) is around all of it: a sandbox within it cannot be made."""
        return os.environ.get("STARLING_SCRATCH") == "/tmp"

    def environment(self, **more: str) -> dict[str, str]:
        """What programs here see of the environment: neither the node's variables nor the user's."""
        kept = {name: os.environ[name] for name in ("PATH", "LANG", "LC_ALL", "TZ") if name in os.environ}
        return {**kept, "HOME": str(self.home), "TMPDIR": str(self.temporary), **more}


@dataclasses.dataclass(frozen=True)
class End:
    """How a program ended, in its own words."""

    text: str
    turns: int = 0
    # Why it could not go on: a refused request, a lost connection. Not that the model did badly.
    fault: str = ""


@contextlib.contextmanager
def new_place() -> Iterator[Place]:
    """A folder for one episode.

    In the node's sandbox it has the same name each time. So the prompts of a task's episodes, in which it stands, are equal,
    and are computed once.
    """
    scratch = os.environ.get("STARLING_SCRATCH")
    if scratch:
        folder = pathlib.Path(scratch, "coding")
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        yield Place(folder.resolve())
    else:
        with tempfile.TemporaryDirectory(prefix="coding-", ignore_cleanup_errors=True) as made:
            yield Place(pathlib.Path(made).resolve())


def write(folder: pathlib.Path, files: dict[str, str]) -> None:
    """Writes the files, by their paths within `folder`."""
    for name, text in files.items():
        path = folder / name
        if not path.parent.resolve().is_relative_to(folder):
            raise ValueError(f"expected a path within the repository, got {name!r}")
        path.parent.mkdir(parents=True, exist_ok=True)
        # What the agent put there may be a link to somewhere else.
        path.unlink(missing_ok=True)
        path.write_text(text)


def make(place: Place, task: dict) -> None:
    """Makes the repository, with one commit that is the same each time."""
    for folder in (place.repository, place.home, place.temporary):
        folder.mkdir()
    write(place.repository, {**task["files"], **task["tests"]})
    who = {f"GIT_{role}_{what}": text for role in ("AUTHOR", "COMMITTER") for what, text in COMMIT.items()}
    for command in ("init --quiet --initial-branch main", "add --all", "commit --quiet --message Task"):
        subprocess.run(["git", *command.split()], cwd=place.repository, env=place.environment(**who), check=True)


def end_of(file: IO[bytes]) -> str:
    """The end of what was written to an open file, as text."""
    file.seek(max(0, file.seek(0, os.SEEK_END) - OUTPUT_LEN_BYTES_MAX))
    return file.read().decode(errors="replace")


def run(command: list[str], place: Place, env: dict[str, str], time_max_s: float) -> tuple[int | None, str, str]:
    """Runs a program in the repository. Returns its exit code, None if its time was over, and its standard output and error."""
    # Files, as what the program leaves running could hold a pipe open.
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        program = subprocess.Popen(command, cwd=place.repository, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=errors)
        code: int | None = None
        try:
            code = program.wait(time_max_s)
        except subprocess.TimeoutExpired:
            program.send_signal(signal.SIGTERM)
            try:
                program.wait(5)
            except subprocess.TimeoutExpired:
                program.kill()
                program.wait()
        return code, end_of(output), end_of(errors)


def passes(place: Place, task: dict) -> bool:
    """Whether the task's test passes. Its files are written anew: what the agent made of them does not count."""
    try:
        write(place.repository, task["tests"])
    except (OSError, ValueError) as error:
        print(f"the agent left no room for the test: {error}", file=sys.stderr)
        return False
    command = ["sh", "-c", task.get("test", TEST)]
    code, output, errors = run(command, place, place.environment(PYTHONDONTWRITEBYTECODE="1"), TEST_TIME_MAX_S)
    print(output, errors, file=sys.stderr)
    return code == 0


def prompt(task: dict) -> str:
    """What the agent is told."""
    return f"{task['prompt'].strip()}\n\nThe task is done when this passes: {task.get('test', TEST)}"


def work(start: Callable[[starling.Episode, Place, str], tuple[list[str], dict[str, str]]], end: Callable[[str], End]) -> None:
    """Runs the node's episode. `start(episode, place, prompt)` gives a command and its environment, `end(output)` an `End`."""

    def solve(episode: starling.Episode) -> tuple[float, dict[str, float]]:
        task = episode.task
        with new_place() as place:
            make(place, task)
            command, env = start(episode, place, prompt(task))
            code, output, errors = run(command, place, env, task.get("time_max_s", PROGRAM_TIME_MAX_S))
            ended = End("its time was over") if code is None else end(output)
            print(errors, ended.text, sep="\n", file=sys.stderr)
            if ended.fault:
                raise RuntimeError(f"{command[0]}: {ended.fault}\n{errors.strip()[-1000:]}")
            return float(passes(place, task)), {"turns": ended.turns, "out_of_time": float(code is None)}

    starling.run(solve)
