"""Runs the task sets of verifiers, which plays and scores each episode itself."""

from __future__ import annotations

import importlib
import importlib.metadata
import os
import statistics
import uuid
from typing import Any

from ._agent import Episode, Result
from ._errors import Error

_SUPPORTED = ">=0.4,<0.6"


class Verifiers:
    """A task set of [verifiers](https://github.com/PrimeIntellect-ai/verifiers). It is the job's `agent`, and has its `tasks`.

    Args:
        taskset: The id of an installed task set, such as `"harbor"`, or the table `taskset` of verifiers with its settings.
        config: The other keys of verifiers' table `[env]`, such as `agent={"runtime": {"type": "docker"}}`.
    """

    def __init__(self, taskset: str | dict[str, Any], **config: Any) -> None:
        table = {"id": taskset} if isinstance(taskset, str) else taskset
        self.__name__ = table["id"]
        _check_versions(table["id"])
        self._library = importlib.import_module("verifiers.v1")
        self._loaders = importlib.import_module("verifiers.v1.utils.loaders")
        module = self._loaders.import_taskset(table["id"])
        if hasattr(module, "load_environment") and not any(map(self._is_taskset, vars(module).values())):
            raise Error(f"taskset: expected a package for verifiers{_SUPPORTED}, but {table['id']} is written for verifiers 0.1")
        self._config = self._loaders.resolve_env_config({**config, "taskset": table})

    def tasks(self, count: int, skip: int = 0) -> list[dict[str, Any]]:
        """Returns up to `count` tasks after the first `skip` ones, as rows for `tasks` or `heldout`."""
        tasks = self._loaders.load_environment(self._config).taskset.skip(skip).take(count)
        return [{"id": number, "data": task.data.model_dump(mode="json")} for number, task in enumerate(tasks, skip)]

    async def __call__(self, episode: Episode) -> Result:
        # An environment keeps each client for as long as it serves, and each episode has a key of its own.
        environment = self._loaders.load_environment(self._config)
        kind = environment.taskset.task_type()
        task = kind(kind.data_type().model_validate(episode.task["data"]), environment.taskset.config.task)
        # verifiers takes keys only from variables, and keeps those with `API_KEY` in their names from its programs.
        variable = f"STARLING_API_KEY_{uuid.uuid4().hex}"
        os.environ[variable] = episode.api_key
        try:
            client = self._library.EvalClientConfig(base_url=episode.base_url, api_key_var=variable)
            async with environment.serving():
                played = await environment.run_episode(task, self._library.ModelContext(model=episode.model, client=client))
        finally:
            del os.environ[variable]
        if not played.ok:
            errors = [*played.errors, *(error for trace in played.traces for error in trace.errors)]
            raise RuntimeError("; ".join(error.message for error in errors))
        return Result(statistics.mean(trace.reward for trace in played.traces), {"turns": played.num_turns})

    def _is_taskset(self, value: object) -> bool:
        return isinstance(value, type) and issubclass(value, self._library.Taskset)


def _check_versions(taskset: str) -> None:
    try:
        installed = importlib.metadata.version("verifiers")
    except importlib.metadata.PackageNotFoundError:
        raise Error(f"expected the package verifiers, found none; run: pip install 'verifiers{_SUPPORTED}'") from None
    requirement = importlib.import_module("packaging.requirements").Requirement
    needs = {"Starling": [f"verifiers{_SUPPORTED}"]}
    try:
        needs[taskset] = importlib.metadata.requires(taskset.rpartition("/")[2].partition("@")[0]) or []
    except importlib.metadata.PackageNotFoundError:  # It ships with verifiers, or is a module beside the script.
        needs[taskset] = []
    for package, lines in needs.items():
        for needed in map(requirement, lines):
            if needed.name == "verifiers" and not needed.specifier.contains(installed, prereleases=True):
                raise Error(f"{package} needs verifiers{needed.specifier}, and this Python has verifiers {installed}")
