"""Runs a Harbor trial as an episode. The model writes shell commands, and the task's own verifier gives the reward."""

import asyncio
import contextvars
import os
import re
import sys
import tempfile
from pathlib import Path

import starling
from harbor.agents.base import BaseAgent
from harbor.environments.base import BaseEnvironment
from harbor.environments.docker.docker import DockerEnvironment
from harbor.models.agent.context import AgentContext
from harbor.models.trial.config import AgentConfig, EnvironmentConfig, TaskConfig, TrialConfig
from harbor.trial.trial import Trial

TASKS = Path(__file__).with_name("tasks")
TURNS_MAX = 2
COMMAND_TIME_MAX_S = 20
OUTPUT_MAX = 1000
OPENING = [
    {"role": "system", "content": "You work in a Linux shell. Answer with one command in a code block, or with Done."},
    {"role": "user", "content": "Delete the file old.log."},
    {"role": "assistant", "content": "```bash\nrm old.log\n```"},
    {"role": "user", "content": "Exit code 0."},
    {"role": "assistant", "content": "Done."},
]
# Harbor writes an agent's arguments into the trial's files, where the episode's key does not belong.
EPISODE: contextvars.ContextVar[starling.Episode] = contextvars.ContextVar("episode")


class ShellAgent(BaseAgent):
    @staticmethod
    def name() -> str:
        return "starling-shell"

    def version(self) -> str:
        return "1"

    async def setup(self, environment: BaseEnvironment) -> None:
        """The agent runs outside the environment, and installs nothing there."""

    async def run(self, instruction: str, environment: BaseEnvironment, context: AgentContext) -> None:
        messages = [*OPENING, {"role": "user", "content": instruction.strip()}]
        for _ in range(TURNS_MAX):
            reply = await asyncio.to_thread(EPISODE.get().chat, messages)
            if not (block := re.search(r"```\w*\n([^\0]*?)```", reply["content"] or "")):
                return
            # A command that hangs or prints without end is the model's mistake, and must not fail the trial.
            bounded = f'set -o pipefail; timeout -s KILL {COMMAND_TIME_MAX_S} bash -c "$COMMAND" 2>&1 | tail -c {OUTPUT_MAX}'
            result = await environment.exec(bounded, env={"COMMAND": block[1]})
            messages += [reply, {"role": "user", "content": f"{result.stdout or ''}Exit code {result.return_code}."}]


def chosen_environment() -> EnvironmentConfig:
    if os.environ.get("STARLING_SANDBOX"):
        return EnvironmentConfig(import_path="sandbox:SandboxEnvironment")
    try:
        DockerEnvironment.preflight()
    except SystemExit as missing:
        sys.exit(f"the model's commands need Docker, or a node with --agent-sandbox (try.py --sandbox), and there is neither: {missing}")
    return EnvironmentConfig(type="docker")


async def solve(episode: starling.Episode, environment: EnvironmentConfig) -> float:
    EPISODE.set(episode)
    (task,) = [TaskConfig(path=path) for path in TASKS.iterdir() if path.name == episode.task["id"]]
    with tempfile.TemporaryDirectory() as trials:
        agent = AgentConfig(import_path=ShellAgent.import_path())
        result = await (await Trial.create(TrialConfig(task=task, agent=agent, environment=environment, trials_dir=Path(trials)))).run()
    failure = result.exception_info
    if failure and (result.verifier_result is None or failure.exception_type != "AgentTimeoutError"):
        raise RuntimeError(f"{failure.exception_type}: {failure.exception_message}")
    return result.verifier_result.rewards["reward"]


if __name__ == "__main__":
    chosen = chosen_environment()
    starling.run(lambda episode: asyncio.run(solve(episode, chosen)))
