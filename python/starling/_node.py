"""The node of a data directory: finds or starts it, and calls its routes and its command line."""

from __future__ import annotations

import atexit
import contextlib
import dataclasses
import http.client
import importlib.metadata
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from ._agent import _Connection
from ._errors import Error, error_in, notify
from ._scripts import Scripts

# The package works with the node of its own release only.
RELEASE = "0.7.0"
# How long a node may take to start, to end, or to answer again after a restart or an election.
PATIENCE_S = 120
# A completion may wait for a server; the node ends what takes too long by itself.
_ANSWER_TIME_MAX_S = 3600
# CREATE_NO_WINDOW gives the node a hidden console, which is what a session of its own is on Unix.
_CREATION_FLAGS = getattr(subprocess, "CREATE_NO_WINDOW", 0)


class Refused(Error):
    """A request failed with this HTTP status, which is 503 too if the node did not answer."""

    def __init__(self, status: int, message: str, code: str | None = None) -> None:
        super().__init__(message)
        self.status, self.code = status, code

    @classmethod
    def of(cls, status: int, body: bytes) -> Refused:
        message, code = body.decode(errors="replace"), None
        with contextlib.suppress(ValueError, LookupError, TypeError):
            refusal = json.loads(message)["error"]
            message, code = refusal["message"], refusal.get("code")
        return cls(status, message, code)

    def __reduce__(self) -> tuple[Any, ...]:
        # A pool of processes hangs on an exception that cannot be unpickled.
        return type(self), (self.status, str(self)), vars(self)


@dataclasses.dataclass(frozen=True)
class Failure:
    """Why a command failed: `ErrorReport` in `node/job/src/error.rs`. The last three fields are set if tasks are at fault."""

    message: str
    field: str | None = None
    problem: str | None = None
    line: int | None = None
    same_id_line: int | None = None

    @classmethod
    def of(cls, report: dict[str, Any]) -> Failure:
        return cls(report["message"], report["field"], **(report["tasks"] or {}))

    def as_error(self) -> Error:
        return error_in(self.field, self.message)


Explain = Callable[[Failure], Error]


class Node:
    """Uses the node that runs on `data`, or starts one with `options` that ends with the last script that uses it."""

    def __init__(self, data: str | os.PathLike[str] | None, options: Sequence[str], starts: bool = True) -> None:
        self.data = data_directory(data)
        self._program = program()
        if starts:
            self._join(options)

    def request(self, path: str, body: Any = None, key: str | None = None, timeout_s: float = _ANSWER_TIME_MAX_S) -> Any:
        """Posts `body`, or gets `path` if there is none. The default key is the admin token."""
        data = None if body is None else json.dumps(body).encode()
        try:
            response, content = (_Connection.kept(self) or self._new_connection()).request(path, data, key, timeout_s)
        except (OSError, http.client.HTTPException) as error:
            raise Refused(503, f"the node on {self.data} does not answer: {error}") from None
        if response.status < 300:
            return json.loads(content)
        raise Refused.of(response.status, content)

    def _new_connection(self) -> _Connection:
        """A node that was restarted may have another port and token, but it has none of the old connections."""
        address = json.loads((self.data / "node.json").read_text())["http"]
        _bypass_proxy(address)
        return _Connection(self, address, (self.data / "admin.token").read_text().strip())

    def insist(self, path: str, body: Any = None, key: str | None = None) -> Any:
        """A `request` that is repeated while the node or the mesh is unavailable."""
        deadline = time.monotonic() + PATIENCE_S
        while True:
            try:
                return self.request(path, body, key, PATIENCE_S)
            except Refused as error:
                if error.status != 503 or time.monotonic() > deadline:
                    raise
            time.sleep(0.5)

    def command(
        self,
        *arguments: str,
        explain: Explain = Failure.as_error,
        on_check: Callable[[Any], None] | None = None,
        variables: dict[str, str] | None = None,
    ) -> Any:
        """Runs a command, passes its progress and warnings on, and returns its result.

        `explain` makes the error that it raises, and `on_check` gets what `job submit --show-check` reports.
        Only this command gets the environment `variables`.
        """
        words = [self._program, "--json-errors", "--data", str(self.data), "--json", *arguments]
        with tempfile.TemporaryFile() as result:
            streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": result, "stderr": subprocess.PIPE}
            with subprocess.Popen(words, encoding="utf-8", env={**os.environ, **(variables or {})}, **streams) as process:
                try:
                    # A notebook shows only what is written through `sys.stderr`.
                    for line in process.stderr or ():
                        if on_check and line.startswith('{"checked":'):
                            on_check(json.loads(line)["checked"])
                        else:
                            sys.stderr.write(line)
                    process.wait()
                finally:
                    # A notebook's interrupt may reach Python alone.
                    process.kill()
            result.seek(0)
            if process.returncode == 0:
                return json.load(result)
            try:
                failure = Failure.of(json.load(result)["error"])
            except (ValueError, LookupError):
                raise Error(f"`starling {' '.join(arguments)}` exited with {process.returncode}") from None
            raise explain(failure)

    def is_running(self) -> bool:
        return self._answers()

    def is_own(self) -> bool:
        """Whether this process started the node that runs, and no other script uses it."""
        use = _use_of(self.data)
        return use.is_starter() and not use.scripts.has_others()

    def restart(self) -> None:
        """Starts this process's own node again, with the same options."""
        use = _use_of(self.data)
        use.end()
        self._join(use.options)

    def has_died(self) -> bool:
        """Whether a script started the node and it has ended, so that probably nobody will start it again."""
        use = _use_of(self.data)
        return use.is_of_scripts and not use.scripts.has_node()

    def _answers(self) -> bool:
        try:
            version = self.request("/starling/v1/status", timeout_s=PATIENCE_S)["version"]
        except Refused:
            return False
        if version != RELEASE:
            raise Error(
                f"the node on {self.data} runs release {version}, and this package is release {RELEASE}: "
                "upgrade the older of the two, and restart the node"
            )
        return True

    def _join(self, options: Sequence[str]) -> None:
        use = _use_of(self.data)
        with use.scripts.joining():
            # A node whose script was killed may still be starting, and one that got a signal may be ending.
            while not (answers := self._answers()) and (use.scripts.has_node() or use.is_starter()):
                time.sleep(0.05)
            if not answers:
                self._start(use, options)
            elif options and not (use.is_starter() and use.options == list(options)):
                notify(f"node_options are not applied, because a node already runs on {self.data}")
            use.is_of_scripts = use.scripts.has_node()

    def _start(self, use: _Use, options: Sequence[str]) -> None:
        log = self.data / "node.log"
        has_port = any(option.split("=")[0] == "--http" for option in options)
        port = [] if has_port else ["--http", "127.0.0.1:0"]
        words = [self._program, "--data", str(self.data), "node", "run", "--stop-with-scripts", *port, *options]
        with log.open("ab") as output:
            offset = output.tell()
            # In its own session it misses the terminal's Ctrl-C, so that open episodes can be given back and other scripts go on.
            streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            variables = {"STARLING_SCRIPT_PYTHON": sys.executable or "", **os.environ}
            use.process = subprocess.Popen(words, env=variables, start_new_session=True, creationflags=_CREATION_FLAGS, **streams)
        use.options = list(options)
        while not self._answers():
            if not use.is_starter():
                raise Error(f"the node on {self.data} did not start:\n{log.read_bytes()[offset:][-2000:].decode(errors='replace')}")
            time.sleep(0.05)
        notify(f"started a node that ends with the last script that uses it; its log is {log}")


@dataclasses.dataclass
class _Use:
    """This process's use of a data directory. `process` and `options` are those of the last node that it started there."""

    scripts: Scripts
    process: subprocess.Popen[bytes] | None = None
    options: list[str] = dataclasses.field(default_factory=list)
    is_of_scripts: bool = False

    def is_starter(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def end(self) -> None:
        """The last script waits for the end of the scripts' node, so that the next command finds the data directory free."""
        if not self.scripts.leave():
            return
        deadline = time.monotonic() + PATIENCE_S
        while (self.is_starter() or self.scripts.has_node()) and not self.scripts.has_others():
            if time.monotonic() > deadline:
                if self.process is not None:
                    self.process.kill()
                return
            time.sleep(0.02)


# A forked child inherits these and the exit handlers, so they are kept by process id.
_uses: dict[tuple[int, Path], _Use] = {}


def _use_of(data: Path) -> _Use:
    pid, new = os.getpid(), _Use(Scripts(data))
    use = _uses.setdefault((pid, data), new)
    if use is new:
        atexit.register(lambda: use.end() if os.getpid() == pid else None)
    return use


def data_directory(data: str | os.PathLike[str] | None) -> Path:
    return Path(data or os.environ.get("STARLING_DATA") or "~/.starling").expanduser().absolute()


def program() -> str:
    """The wheel's own program, whose directory is not in the PATH of a kernel or of an environment that was not activated."""
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        for file in importlib.metadata.files("starling-mesh") or ():
            if file.name in ("starling", "starling.exe") and os.path.isfile(file.locate()):
                return str(file.locate())
    found = shutil.which("starling")
    if found is None:
        raise Error("expected the program `starling` from the wheel starling-mesh or in PATH, found neither")
    return found


def _bypass_proxy(address: str) -> None:
    """Keeps the SDKs that agents use from sending the node's keys and prompts to a proxy."""
    host = urllib.parse.urlsplit(address).hostname or ""
    proxies = urllib.request.getproxies()
    if proxies.keys() & {"http", "all"} and not urllib.request.proxy_bypass(host):
        os.environ["no_proxy"] = ",".join(filter(None, [proxies.get("no"), host]))
