"""`openai-agents`: its runner over responses, which is its default, and over chat completions."""

from typing import Literal

import openai
from agents import (
    Agent,
    AgentHooks,
    ModelSettings,
    OpenAIChatCompletionsModel,
    OpenAIResponsesModel,
    Runner,
    function_tool,
    set_tracing_disabled,
)
from harness import BASE_URL, ENDLESS, KEY, MODEL, QUESTION, SYSTEM, check, main, raised, wait_for_answers
from openai import AsyncOpenAI
from openai.types.shared import Reasoning
from pydantic import BaseModel

# Traces go to the provider's own service.
set_tracing_disabled(True)
APIS = [OpenAIResponsesModel, OpenAIChatCompletionsModel]


class Capital(BaseModel):
    city: Literal["Paris", "London"]
    certain: bool


@function_tool
def weather(city: Literal["Paris", "London"], unit: Literal["celsius", "fahrenheit"]) -> str:
    """Tells the weather in a city."""
    return f"21 degrees {unit} in {city}"


def agent(api, **more):
    settings = {"temperature": 0, "max_tokens": 200, **more.pop("settings", {})}
    model = api(model=more.pop("model", MODEL), openai_client=AsyncOpenAI(base_url=BASE_URL, api_key=KEY))
    return Agent(name="guide", instructions=SYSTEM, model=model, model_settings=ModelSettings(**settings), **more)


@check
async def chat():
    """With an effort, as many agents name one for whatever model they get."""
    for api in APIS:
        result = await Runner.run(agent(api, settings={"reasoning": Reasoning(effort="low")}), QUESTION)
        assert result.final_output and result.context_wrapper.usage.output_tokens > 0, result
        more = [*result.to_input_list(), {"role": "user", "content": "And of England?"}]
        assert (await Runner.run(agent(api), more)).final_output


@check
async def stream():
    for api in APIS:
        result = Runner.run_streamed(agent(api), QUESTION)
        events = [event async for event in result.stream_events() if event.type == "raw_response_event"]
        deltas = [event.data.delta for event in events if event.data.type == "response.output_text.delta"]
        assert len(deltas) > 1 and "".join(deltas) == result.final_output, deltas


class OneCall(AgentHooks):
    """Left to choose, a model this small repeats its call without end."""

    async def on_tool_end(self, context, agent, tool, result):
        agent.model_settings.tool_choice = "none"


@check
async def tools():
    """The runner calls the function, sends its result back, and gets an answer."""
    for api in APIS:
        forced = {"tool_choice": "required", "parallel_tool_calls": False}
        result = await Runner.run(agent(api, tools=[weather], settings=forced, hooks=OneCall(), reset_tool_choice=False), QUESTION)
        outputs = [item.output for item in result.new_items if item.type == "tool_call_output_item"]
        assert len(outputs) == 1 and "21 degrees" in outputs[0], result.new_items
        assert result.final_output, result


@check
async def handoffs():
    """Another agent is a tool to this one."""
    for api in APIS:
        other = agent(api)
        other.name = "expert"
        forced = {"tool_choice": "required", "parallel_tool_calls": False}
        result = await Runner.run(agent(api, handoffs=[other], settings=forced), QUESTION)
        assert result.last_agent is other and result.final_output, result


@check
async def structured_output():
    for api in APIS:
        result = await Runner.run(agent(api, output_type=Capital), QUESTION)
        assert isinstance(result.final_output, Capital), result


@check
def errors():
    for api in APIS:
        hot = agent(api, settings={"temperature": 3})
        raised(openai.BadRequestError, lambda hot=hot: Runner.run_sync(hot, QUESTION), "temperature")
        nobody = agent(api, model="nobody")
        raised(openai.NotFoundError, lambda nobody=nobody: Runner.run_sync(nobody, QUESTION), "nobody")


@check
async def cancellation():
    for api in APIS:
        result = Runner.run_streamed(agent(api, settings={"max_tokens": 4000}), ENDLESS)
        async for event in result.stream_events():
            if event.type == "raw_response_event" and event.data.type == "response.output_text.delta":
                break
        wait_for_answers(1)
        result.cancel()
        async for _ in result.stream_events():
            pass
        wait_for_answers(0)


main("openai-agents")
