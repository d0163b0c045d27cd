"""An episode of a verifiers environment, which verifiers itself runs and scores."""

import asyncio
import statistics

import starling
import verifiers.v1 as vf
from environment import env


async def solve(episode: starling.Episode) -> tuple[float, dict[str, float]]:
    task_type = env.taskset.task_type()
    task = task_type(task_type.data_type().model_validate(episode.task["data"]), env.taskset.config.task)
    client = vf.EvalClientConfig(base_url=episode.base_url, api_key_var="OPENAI_API_KEY")
    # verifiers keeps its client for as long as it serves, and each episode has an API key of its own.
    async with env.serving():
        result = await env.run_episode(task, vf.ModelContext(model=episode.model, client=client))
    if not result.ok:
        errors = result.errors + [error for trace in result.traces for error in trace.errors]
        raise RuntimeError("; ".join(error.message for error in errors))
    return statistics.mean(trace.reward for trace in result.traces), {"turns": result.num_turns}


starling.run(lambda episode: asyncio.run(solve(episode)))
