"""An episode on an OpenEnv server, with its actions or its MCP tools. The reward is the sum of the server's rewards."""

import functools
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


def use_mcp_tools(episode: starling.Episode) -> tuple[float, dict[str, float]]:
    def call(name: str, /, **arguments: Any) -> str:
        if steps[-1].done:
            raise ValueError("The episode is over.")
        steps.append(env.step({"type": "call_tool", "tool_name": name, "arguments": arguments}))
        observation = steps[-1].observation
        if observation.get("error"):
            raise ValueError(observation["error"]["message"])
        result = observation["result"]
        has_parts = isinstance(result, dict) and "content" in result
        return "\n".join(part.get("text", f"[{part['type']}]") for part in result["content"]) if has_parts else json.dumps(result)

    def as_tool(tool: dict[str, Any]) -> starling.Tool:
        definition = {"name": tool["name"], "description": tool["description"], "parameters": tool["input_schema"]}
        return starling.Tool(functools.partial(call, tool["name"]), definition)

    with GenericEnvClient(base_url=url).sync() as env:
        steps = [env.reset(**episode.task["reset"])]
        tools = [as_tool(tool) for tool in env.step({"type": "list_tools"}).observation["tools"]]
        prompt = episode.task.get("prompt") or [{"role": "user", "content": json.dumps(steps[0].observation)}]
        used = episode.use_tools(prompt, tools, max_tool_calling_iterations=TURNS_MAX)
    return sum(step.reward or 0.0 for step in steps[1:]), {**used.metrics, "done": steps[-1].done}


def solve(episode: starling.Episode) -> tuple[float, dict[str, float]]:
    schema = action_schema()
    # An MCP server publishes the action that calls any tool, or an action without fields.
    if "tool_name" in schema["properties"] or not schema["properties"]:
        return use_mcp_tools(episode)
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
