"""Agents of four frameworks, each with a client from its import and two tools. `make acceptance ONLY=frameworks` installs them."""

import asyncio
import os

import agents
import anthropic
import langchain.agents
import langchain_openai
import openai
import pydantic_ai
from harness import acceptance
from pydantic_ai.models.openai import OpenAIChatModel
from redirect import PROVIDER, QUESTIONS, ask
from scripted_tools import call, write_tool_caller
from small_jobs import Case

os.environ.update(OPENAI_BASE_URL=PROVIDER.url, OPENAI_API_KEY="own-key")
agents.set_tracing_disabled(True)
agents.set_default_openai_client(openai.AsyncOpenAI())


def stock(item: str) -> str:
    """Units in stock."""
    return "7"


def price(item: str) -> str:
    """Price of one unit."""
    return "3"


OF_OPENAI = agents.Agent(name="shop", model="gpt-4.1-mini", tools=[agents.function_tool(stock), agents.function_tool(price)])
OF_LANGGRAPH = langchain.agents.create_agent(langchain_openai.ChatOpenAI(model="gpt-4.1-mini"), [stock, price])
OF_PYDANTIC = pydantic_ai.Agent(OpenAIChatModel("gpt-4.1-mini"), tools=[stock, price])
ANTHROPIC = anthropic.Anthropic(base_url=PROVIDER.url.removesuffix("/v1"), api_key="own-key")


def ask_anthropic(question):
    tools = [anthropic.beta_tool(stock), anthropic.beta_tool(price)]
    messages = [{"role": "user", "content": question}]
    return ANTHROPIC.beta.messages.tool_runner(model="claude-sonnet-4-5", max_tokens=64, tools=tools, messages=messages).until_done()


@acceptance
class Frameworks(Case):
    def check(self, agent):
        async def solve(episode):
            running.append(episode)
            while len(running) < 32:
                await asyncio.sleep(0.01)
            with episode.redirect():
                await agent(episode.task["question"])
            return float(await asyncio.to_thread(ask, episode.messages()[-1]["content"], "judge") == "provider")

        running = []
        PROVIDER.calls.clear()
        model = write_tool_caller(self.out, [call("stock", item="cups"), call("price", item="cups")])
        rows = self.train(model=model, tasks=QUESTIONS, agent=solve, groups_per_step=16, staleness_max=0).wait().episodes()
        self.assertEqual(len(rows), 32)
        for row in rows:
            said = [(it["role"], it["content"] if it["role"] != "assistant" else len(it.get("tool_calls", ()))) for it in row["messages"]]
            self.assertEqual(said, [("user", row["task.question"]), ("assistant", 2), ("tool", "7"), ("tool", "3"), ("assistant", 0)])
            self.assertEqual((row["turns"], row["reward"], "earlier" in row), (2, 1, False))
        self.assertEqual(PROVIDER.calls, [("judge", "Bearer own-key")] * 32)

    def test_openai_agents(self):
        self.check(lambda question: agents.Runner.run(OF_OPENAI, question))

    def test_langgraph_async(self):
        self.check(lambda question: OF_LANGGRAPH.ainvoke({"messages": [("user", question)]}))

    def test_langgraph_on_threads(self):
        self.check(lambda question: asyncio.to_thread(OF_LANGGRAPH.invoke, {"messages": [("user", question)]}))

    def test_pydantic_ai(self):
        self.check(OF_PYDANTIC.run)

    def test_anthropic(self):
        self.check(lambda question: asyncio.to_thread(ask_anthropic, question))
