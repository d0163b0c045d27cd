"""A Harbor environment inside Starling's sandbox, for machines without a container engine.

Tasks expect to write to paths such as /app and /logs. So each command gets a scratch directory as its root, with the
system's programs in place of an image. That also hides the task's tests and solution, and the agent's key.
"""

import asyncio
import io
import shlex
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path, PurePosixPath

from harbor.environments.base import BaseEnvironment, ExecResult
from harbor.environments.capabilities import EnvironmentCapabilities

SYSTEM = ["/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc"]


class SandboxEnvironment(BaseEnvironment):
    root: str | None = None
    workdir = PurePosixPath("/")

    @staticmethod
    def type() -> str:
        return "starling-sandbox"

    @property
    def capabilities(self) -> EnvironmentCapabilities:
        return EnvironmentCapabilities(disable_internet=True)

    def _validate_definition(self) -> None:
        if self.task_env_config.docker_image or any(self.environment_dir.glob("*compose.y*ml")):
            raise ValueError("a task with a prebuilt image or a Compose file needs Docker")
        lines = (self.environment_dir / "Dockerfile").read_text().replace("\\\n", " ").splitlines()
        self.instructions = [words for line in lines if (words := shlex.split(line, comments=True))]
        for words in self.instructions:
            if (words[0].upper(), len(words)) not in [("FROM", 2), ("WORKDIR", 2), ("COPY", 3)]:
                raise ValueError(f"Dockerfile: expected only FROM, WORKDIR and COPY of one path without Docker, got {shlex.join(words)}")

    async def start(self, force_build: bool) -> None:
        self.root = tempfile.mkdtemp()
        await self._checked("mkdir -p /tmp /root /logs/agent /logs/verifier /logs/artifacts")
        for instruction, *arguments in self.instructions:
            source, target = self.environment_dir / arguments[0], self.workdir / arguments[-1]
            if instruction.upper() == "WORKDIR":
                self.workdir = target
                await self._checked('mkdir -p "$1"', target)
            elif instruction.upper() == "COPY" and source.is_dir():
                await self.upload_dir(source, str(target))
            elif instruction.upper() == "COPY":
                await self.upload_file(source, str(target / source.name if arguments[-1].endswith(("/", ".")) else target))

    async def stop(self, delete: bool) -> None:
        if self.root:
            shutil.rmtree(self.root, ignore_errors=True)

    async def exec(
        self,
        command: str,
        cwd: str | None = None,
        env: dict[str, str] | None = None,
        timeout_sec: int | None = None,
        user: str | int | None = None,
    ) -> ExecResult:
        directory = shlex.quote(cwd or self.task_env_config.workdir or str(self.workdir))
        variables = [f"{name}={value}" for name, value in (self._merge_env(env) or {}).items()]
        done = await asyncio.wait_for(self._run(["env", *variables, "bash", "-c", f"cd {directory}; {command}"]), timeout_sec)
        stdout, stderr = (output.decode(errors="replace") for output in (done.stdout, done.stderr))
        return ExecResult(stdout=stdout, stderr=stderr, return_code=done.returncode)

    # Files pass through commands, so that a link which the model has made cannot lead out of its root.
    async def upload_file(self, source_path: Path | str, target_path: str) -> None:
        mode = f"{Path(source_path).stat().st_mode & 0o777:o}"
        script = 'mkdir -p "$(dirname "$1")" && cat >"$1" && chmod "$2" "$1"'
        await self._checked(script, target_path, mode, data=Path(source_path).read_bytes())

    async def upload_dir(self, source_dir: Path | str, target_dir: str) -> None:
        with tarfile.open(fileobj=(file := io.BytesIO()), mode="w") as archive:
            archive.add(source_dir, ".")
        await self._checked('mkdir -p "$1" && tar -x --no-same-owner -C "$1"', target_dir, data=file.getvalue())

    async def download_file(self, source_path: str, target_path: Path | str) -> None:
        Path(target_path).write_bytes(await self._checked('cat "$1"', source_path))

    async def download_dir(self, source_dir: str, target_dir: Path | str) -> None:
        with tarfile.open(fileobj=io.BytesIO(await self._checked('tar -c -C "$1" .', source_dir))) as archive:
            archive.extractall(target_dir, filter="data")

    async def _checked(self, script: str, *arguments: object, data: bytes = b"") -> bytes:
        done = await self._run(["bash", "-c", script, "bash", *map(str, arguments)], data)
        if done.returncode:
            raise RuntimeError(f"`{script}` failed: {done.stderr.decode(errors='replace')}")
        return done.stdout

    async def _run(self, words: list[str], data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        mounts = ["--bind", str(self.root), "/", *(word for path in SYSTEM for word in ("--ro-bind-try", path, path))]
        words = ["bwrap", "--unshare-all", "--die-with-parent", *mounts, "--dev-bind", "/dev", "/dev", "--chdir", "/", *words]
        env, pipe = {"PATH": "/usr/local/bin:/usr/bin:/bin", "HOME": "/root"}, subprocess.PIPE
        process = await asyncio.create_subprocess_exec(*words, env=env, stdin=pipe, stdout=pipe, stderr=pipe)
        try:
            stdout, stderr = await process.communicate(data)
        finally:
            if process.returncode is None:
                process.kill()
        return subprocess.CompletedProcess(words, await process.wait(), stdout, stderr)
