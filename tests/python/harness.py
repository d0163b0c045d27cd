"""What the Python tests share: waiting, nodes as processes, and the marks by which `discover.py` selects a class of tests."""

import contextlib
import json
import os
import pathlib
import subprocess
import sys
import time

REPOSITORY = pathlib.Path(__file__).absolute().parents[2]
sys.path.insert(0, str(REPOSITORY / "python"))

import starling  # noqa: E402, F401
from starling import _node  # noqa: E402

PATIENCE = float(os.environ.get("STARLING_TEST_PATIENCE", 1))
OPTIONS = ["--http", "127.0.0.1:0", "--threads", "1", "--no-port-mapping"]


def quick(tests):
    """Marks a class that `make test` runs, so that `make test-all` does not run it again."""
    return tests


def acceptance(tests):
    """Marks a class or a test that only a part of `scripts/acceptance.sh` runs."""
    return tests


def needs(*requirements):
    """Marks a class that is skipped without these `REQUIREMENTS` of `discover.py`."""
    return lambda tests: tests


def until(find, limit_s=120):
    """Calls `find` until it returns something true, and returns that. A node that is not ready yet counts as nothing found."""
    deadline = time.monotonic() + limit_s * PATIENCE
    while True:
        try:
            if found := find():
                return found
        except _node.Refused as refusal:
            if refusal.status not in (404, 429, 503):
                raise
            found = refusal
        assert time.monotonic() < deadline, f"still {found!r} after {limit_s * PATIENCE:.0f} s"
        time.sleep(0.1)


class Node(_node.Node):
    """A node that runs with `words` until `case` is cleaned up. Its log lies beside its data directory.

    `command_line` replaces the whole command line, and the other keywords go to `subprocess.Popen`.
    """

    def __init__(self, case, data, *words, program="starling", command_line=None, **process_options):
        self.data = data
        self._program = program
        self.command_line = command_line or [program, "--data", data, *words, *OPTIONS, "--stop-on-stdin-eof"]
        self._process_options = process_options
        data.mkdir(parents=True, exist_ok=True)
        self.log = data.with_name(f"{data.name}.log")
        self.log.write_text("")
        case.addCleanup(self.stop)
        self.start()

    def start(self):
        with self.log.open("a") as log:
            streams = {"stdin": subprocess.PIPE, "stdout": log, "stderr": log}
            self.process = subprocess.Popen(self.command_line, **{**streams, **self._process_options})
        until(lambda: self.process.poll() is not None or self.is_running())
        assert self.process.poll() is None, self.log.read_text()
        self.id = self.status()["node"]

    def stop(self):
        with self.process:
            self.process.terminate()
            try:
                self.process.wait(60 * PATIENCE)
            finally:
                self.process.kill()

    def kill(self):
        with self.process:
            self.process.kill()

    def command(self, *words):
        return super().command(*map(str, words))

    def status(self):
        return self.request("/starling/v1/status")

    def status_text(self):
        return subprocess.check_output([self._program, "--data", self.data, "status"], text=True)

    def get(self, route):
        """The response of a control route, or an empty one if the node refuses or does not answer."""
        try:
            return self.request(f"/starling/v1/{route}", timeout_s=10)
        except _node.Refused:
            return {}

    def control_api(self):
        return {"http": json.loads((self.data / "node.json").read_text())["http"], "token": (self.data / "admin.token").read_text().strip()}

    def children(self, mark):
        """The ids of the live child processes whose command line has `mark`."""
        found = []
        for listed in pathlib.Path(f"/proc/{self.process.pid}/task").glob("*/children"):
            with contextlib.suppress(OSError):
                found += [int(pid) for pid in listed.read_text().split() if mark in pathlib.Path(f"/proc/{pid}/cmdline").read_text()]
        return found

    def cpu_seconds(self, thread_name=""):
        """The CPU time of the threads whose names contain `thread_name`, or of the whole process and its ended children."""
        process = pathlib.Path(f"/proc/{self.process.pid}")
        stats = [path.read_text().rpartition(")") for path in process.glob("task/*/stat" if thread_name else "stat")]
        columns = slice(11, 13 if thread_name else 15)
        ticks = sum(int(field) for name, _, fields in stats if thread_name in name for field in fields.split()[columns])
        return ticks / os.sysconf("SC_CLK_TCK")
