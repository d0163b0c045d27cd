"""Agents with clients of their own within `episode.redirect()`. `starling` must be in PATH, and `openai` installed."""

import asyncio
import http.server
import json
import shlex
import sys
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor

import openai
from harness import REPOSITORY, until
from local_pool import Pool, steps_of
from small_jobs import Case

QUESTIONS = [{"question": f"{number}+1"} for number in range(10, 42)]


class Provider(http.server.ThreadingHTTPServer):
    """Stands for the agent's own service, and keeps the model and the key of each call."""

    request_queue_size = 128

    def __init__(self):
        super().__init__(("127.0.0.1", 0), ProviderHandler)
        self.calls, self.url = [], f"http://127.0.0.1:{self.server_port}/v1"
        threading.Thread(target=self.serve_forever, daemon=True).start()


class ProviderHandler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.calls.append((request["model"], self.headers["Authorization"]))
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"choices": [{"message": {"role": "assistant", "content": "provider"}}]}).encode())

    def log_message(self, *_):
        pass


PROVIDER = Provider()
CLIENT = openai.OpenAI(base_url=PROVIDER.url, api_key="own-key")
ASYNC_CLIENT = openai.AsyncOpenAI(base_url=PROVIDER.url, api_key="own-key")
SHARED_THREADS = ThreadPoolExecutor(4)


def ask(question, model="gpt-4.1-mini"):
    return CLIENT.chat.completions.create(model=model, messages=[{"role": "user", "content": question}]).choices[0].message.content


class Redirect(Case):
    def setUp(self):
        super().setUp()
        PROVIDER.calls.clear()

    def rows(self, solve, **keys):
        return self.train(tasks=QUESTIONS, agent=solve, staleness_max=0, **keys).wait().episodes(step=1)

    def assert_apart(self, solve):
        rows = self.rows(solve, groups_per_step=16)
        self.assertEqual([(row["turns"], row["messages"][0]["content"]) for row in rows], [(1, row["task.question"]) for row in rows])
        self.assertEqual((len(rows), {row["reward"] for row in rows}), (32, {1}))
        self.assertEqual(set(PROVIDER.calls), {("judge", "Bearer own-key")})

    def test_episodes_on_threads_stay_apart_and_a_judge_reaches_its_provider(self):
        def solve(episode):
            with episode.redirect():
                answer = SHARED_THREADS.submit(ask, episode.task["question"]).result()
            is_recorded = [message["content"] for message in episode.messages()] == [episode.task["question"], answer or ""]
            return float(SHARED_THREADS.submit(ask, "?", "judge").result() == "provider" and is_recorded)

        self.assert_apart(solve)

    def test_streams_of_coroutines_stay_apart(self):
        async def streamed(question):
            stream = await ASYNC_CLIENT.chat.completions.create(model="gpt", messages=[{"role": "user", "content": question}], stream=True)
            return [chunk async for chunk in stream]

        async def solve(episode):
            with episode.redirect():
                chunks = await asyncio.create_task(streamed(episode.task["question"]))
            return float(await asyncio.to_thread(ask, "?", "judge") == "provider" and len(chunks) > 0)

        self.assert_apart(solve)

    def test_a_call_with_a_schema_and_a_providers_short_timeout_is_recorded(self):
        def solve(episode):
            schema = {"type": "object", "properties": {"a": {"const": 1}}, "required": ["a"], "additionalProperties": False}
            fields = {"response_format": {"type": "json_schema", "json_schema": {"name": "a", "strict": True, "schema": schema}}}
            with episode.redirect():
                hasty = CLIENT.with_options(timeout=1e-6, max_retries=0)
                answer = hasty.chat.completions.create(model="gpt", messages=[{"role": "user", "content": "1+1"}], **fields)
            return float(json.loads(answer.choices[0].message.content)["a"])

        self.assertEqual({(row["turns"], row["reward"]) for row in self.rows(solve, sampling={"max_tokens": 64})}, {(1, 1)})

    def test_a_second_model_needs_a_role_or_an_exclusion(self):
        def solve(episode):
            with episode.redirect(exclude=["guard"]):
                self.assertEqual(ask("?", "guard"), "provider")
                ask("1+1")
                ask("2+2", "planner")
                with self.assertRaisesRegex(openai.BadRequestError, "also calls 'other'.*exclude="):
                    ask("?", "other")
            return 1.0

        self.assertEqual({row["turns"] for row in self.rows(solve, roles={"planner": {"model": self.name}})}, {2})
        self.assertEqual({model for model, _ in PROVIDER.calls}, {"guard"})

    def test_a_call_of_no_episode_is_refused_with_the_remedy(self):
        def call():
            try:
                ask("?")
            except openai.BadRequestError as error:
                refusals.append(str(error))

        def solve(episode):
            with episode.redirect():
                thread = threading.Thread(target=call)
                thread.start()
                thread.join()
            return 0.0

        refusals = []
        self.rows(solve)
        self.assertTrue(refusals and all("copy_context" in it for it in refusals) and not PROVIDER.calls, refusals)
        self.assert_told(r"has not called its model.*episode\.redirect")


class Worker(unittest.TestCase):
    def test_an_async_agent_with_its_own_client_runs_on_a_client(self):
        agent = f"""if True:
            import sys
            sys.path.insert(0, {str(REPOSITORY / "python")!r})
            import openai, starling
            client = openai.AsyncOpenAI(base_url={PROVIDER.url!r}, api_key="own-key")
            async def solve(episode):
                with episode.redirect():
                    response = await client.responses.create(model="gpt", input=episode.task["question"])
                return float(len(episode.messages()) == 2 and response.usage.input_tokens_details.cached_tokens == 0)
            starling.run(solve)
        """
        job = """
            model = { name = "pool", from = "embedded" }
            steps = 2
            groups_per_step = 2
            group_size = 2
            sampling = { max_tokens = 4 }
            tasks = [{ name = "rows", train = "rows.jsonl" }]
        """
        with Pool() as pool:
            server = pool.server()
            (pool.root / "agent.py").write_text(agent)
            pool.client(shlex.join([sys.executable, str(pool.root / "agent.py")]), 2)
            pool.submit(job, QUESTIONS)
            until(lambda: len(steps_of(server)) >= 2)
            self.assertEqual([step["metrics"]["reward"] for step in steps_of(server)], [{"rows": 1}] * 2)
