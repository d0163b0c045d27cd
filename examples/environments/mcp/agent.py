"""A question that is answered with the tools of an MCP server.

Half of the reward is for a tool call with the expected result, and half for a correct final reply.
"""

import asyncio
import json
import re
import shlex
from typing import Any

import httpx2
import starling
from mcp import Client, MCPError, StdioServerParameters
from mcp.types import CONNECTION_CLOSED

# The command of a stdio server, or the URL of a Streamable HTTP server.
SERVER = "python3 -m mcp_server_time --local-timezone UTC"
TURNS_MAX = 3


async def call_tool(client: Client, function: dict[str, str]) -> tuple[str, bool]:
    """The text of a call's result, and whether the call succeeded. The model is shown its mistakes, so that it can try again."""
    try:
        result = await client.call_tool(function["name"], json.loads(function["arguments"]))
    except ValueError as error:
        return str(error), False
    except MCPError as error:
        if error.code == CONNECTION_CLOSED:
            raise
        return str(error), False
    return "\n".join(part.text for part in result.content if part.type == "text"), not result.is_error


async def solve(episode: starling.Episode) -> tuple[float, dict[str, float]]:
    task = episode.task
    command, *args = shlex.split(SERVER)
    messages: list[dict[str, Any]] = [{"role": "user", "content": task["question"]}]
    found, failed = False, 0
    async with Client(SERVER if re.match("https?://", SERVER) else StdioServerParameters(command=command, args=args)) as client:
        tools = [
            {"type": "function", "function": {"name": tool.name, "description": tool.description or "", "parameters": tool.input_schema}}
            for tool in (await client.list_tools()).tools
        ]
        for turn in range(TURNS_MAX):
            # A model that never calls a tool learns nothing here, and one that only calls tools never replies.
            choice = "required" if turn == 0 else "none" if turn == TURNS_MAX - 1 else "auto"
            answer = await asyncio.to_thread(episode.chat, messages, tools=tools, tool_choice=choice)
            messages.append(answer)
            if not answer.get("tool_calls"):
                break
            for call in answer["tool_calls"]:
                text, succeeded = await call_tool(client, call["function"])
                found |= succeeded and bool(re.search(task["result_pattern"], text, re.DOTALL))
                failed += not succeeded
                messages.append({"role": "tool", "tool_call_id": call["id"], "content": text})
    # Only the last candidate counts, so that listing many of them does not pay.
    correct = re.findall(task["answer_pattern"], answer["content"] or "")[-1:] == [task["answer"]]
    return (found + correct) / 2, {"found": found, "correct": correct, "failed_calls": failed}


def run(episode: starling.Episode) -> tuple[float, dict[str, float]]:
    try:
        return asyncio.run(solve(episode))
    except Exception as error:
        # The client wraps errors in exception groups, whose messages hide the cause.
        while nested := getattr(error, "exceptions", None):
            error = nested[0]
        if isinstance(error, httpx2.TransportError):
            raise starling.Unavailable(f"{SERVER}: {error}") from error
        raise error from None


starling.run(run)
