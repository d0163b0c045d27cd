"""An episode on an OpenEnv server, with one model call for each action. The reward is the sum of the server's rewards."""

import json
import socket
import threading
from typing import Any

import httpx
import starling
import uvicorn
from openenv import GenericEnvClient

# The URL of a running server, or MODULE:APP for one that each worker serves itself.
SERVER = "hanoi:app"
TURNS_MAX = 16


def serve(app: str) -> str:
    """Serves the app on a free loopback port for as long as this process lives, and returns its URL."""
    listener = socket.create_server(("127.0.0.1", 0))
    config = uvicorn.Config(app, log_level="warning")
    config.load()  # An app that cannot be imported ends the worker, and not only the thread.
    threading.Thread(target=uvicorn.Server(config).run, args=([listener],), daemon=True).start()
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


def action_schema() -> dict[str, Any]:
    try:
        schema = httpx.get(f"{url}/schema", timeout=30).raise_for_status().json()["action"]
    except httpx.HTTPError as error:
        raise starling.Unavailable(f"{url}: {error}") from error
    # Every action has this free-form field, which is not for the model to fill.
    schema["properties"].pop("metadata", None)
    return schema


def solve(episode: starling.Episode) -> tuple[float, dict[str, float]]:
    schema = action_schema()
    response_format = {"type": "json_schema", "json_schema": {"name": "action", "schema": schema}}
    messages = [{"role": "system", "content": f"Answer each observation with a JSON action: {json.dumps(schema['properties'])}"}]
    reward, turns = 0.0, 0
    with GenericEnvClient(base_url=url).sync() as env:
        result = env.reset(**episode.task["reset"])
        while not result.done and turns < TURNS_MAX:
            observation = {name: value for name, value in result.observation.items() if name != "metadata"}
            messages.append({"role": "user", "content": json.dumps(observation)})
            answer = episode.chat(messages, response_format=response_format)
            messages.append(answer)
            turns += 1
            if answer.finish_reason == "length":
                break  # The job's max_tokens cut the action off.
            result = env.step(json.loads(answer["content"]))
            reward += result.reward or 0.0
    return reward, {"turns": turns, "done": result.done}


url = SERVER.rstrip("/") if "://" in SERVER else serve(SERVER)
starling.run(solve)
