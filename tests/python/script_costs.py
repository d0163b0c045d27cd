"""How many reward calls, connections and threads a script needs. `starling` must be in PATH."""

import asyncio
import contextvars
import http.server
import json
import os
import pathlib
import socket
import tempfile
import threading
import time
import unittest
from unittest import mock

from harness import _node, starling, until
from scripted_tools import call, steered, write_model
from small_jobs import NODE, ROWS, Case, correct
from starling import _calls, _rewards

DEFAULT_STEP = {"groups_per_step": 16, "group_size": 8}


def counted(owner, name):
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def holds_in_child(check):
    if (pid := os.fork()) == 0:
        try:
            os._exit(0 if check() else 1)
        finally:
            os._exit(2)
    return os.waitpid(pid, 0)[1] == 0


class RewardCalls(Case):
    def setUp(self):
        super().setUp()
        self.sizes = []
        self.over = threading.Event()
        self.addCleanup(self.over.set)

    def waiting(self, answer, **_):
        self.sizes.append(len(answer))
        time.sleep(0.2)
        return [int(it) for it in answer]

    def assert_own_rewards(self, job, count):
        rows = until(lambda: len(rows := job.episodes()) == count and rows)
        self.assertEqual([row["reward"] for row in rows], [int(row["task.answer"]) for row in rows])

    def test_a_step_needs_three_calls_and_each_episode_gets_its_own_reward(self):
        def logging(answer, log_metric, **_):
            assert threading.current_thread() is threading.main_thread()
            for it in answer:
                log_metric("answer", int(it))
            return [0] * len(answer)

        job = self.train(tasks=ROWS, reward=[self.waiting, logging], batch_rewards=True, **DEFAULT_STEP)
        (step,) = job
        self.assertEqual(sum(self.sizes), 128)
        self.assertLessEqual(len(self.sizes), 3)
        self.assertAlmostEqual(step.metrics["metrics/answer"], step.reward, places=3)
        self.assert_own_rewards(job, 128)
        self.assertNotIn("a batch of", self.told.getvalue())

    def test_an_evaluation_of_64_tasks_needs_eight_calls(self):
        score = starling.evaluate("starling-byte", tasks=ROWS[:64], samples=64, reward=self.waiting, batch_rewards=True, **NODE)
        self.assertEqual(sum(self.sizes), 64)
        self.assertLessEqual(len(self.sizes), 8)
        self.assertAlmostEqual(score.reward, sum(int(row["answer"]) for row in ROWS[:64]) / 64, places=3)

    def test_by_default_a_call_has_one_group_and_slow_calls_name_the_argument_once(self):
        def reward(id, **_):
            calls.append(id)
            return [0] * len(id)

        calls = []
        self.train(tasks=ROWS, reward=correct, groups_per_step=20).wait()
        self.assertNotIn("batch_rewards", self.told.getvalue())
        # On this clock only the reward function takes time, however slow the machine is.
        with mock.patch.object(_rewards, "time", mock.Mock(monotonic=lambda: 1 + len(calls))):
            self.train(tasks=ROWS, reward=reward, groups_per_step=20).wait()
        self.assertEqual([(len(ids), len(set(ids))) for ids in calls], [(2, 1)] * 20)
        self.assertEqual(self.told.getvalue().count("pass `batch_rewards=True`"), 1)

    def test_sets_and_columns_do_not_share_a_call(self):
        def reward(origin, hint=(), **_):
            seen.add((*set(origin), *set(hint)))
            return [0] * len(origin)

        seen = set()
        first = [{**row, "origin": "a"} for row in ROWS[:4]] + [{**row, "origin": "a", "hint": "h"} for row in ROWS[4:8]]
        sets = [starling.TaskSet("a", first), starling.TaskSet("b", [{**row, "origin": "b"} for row in ROWS[:8]])]
        self.train(tasks=sets, reward=reward, batch_rewards=True, groups_per_step=16).wait()
        self.assertEqual(seen, {("a",), ("a", "h"), ("b",)})
        self.assertNotIn("a batch of", self.told.getvalue())

    def train_on_eight_tasks(self, reward, **keys):
        job = self.train(tasks=ROWS[:8], reward=reward, batch_rewards=True, groups_per_step=8, episode={"limit_reward": -1}, **keys)
        self.addCleanup(job.stop)
        return job

    def assert_only_one_task_fails(self, job, end):
        (step,) = job
        self.assertEqual((step.ends[end], step.reward, sum(job.retries.values()), job.retries[end]), (2, 0.75, 1, 1))
        self.assert_told("task row-000003 of the set tasks has failed")

    def test_an_exception_counts_only_against_its_own_group(self):
        def reward(id, **_):
            return [1 / (it != "row-000003") for it in id]

        self.assert_only_one_task_fails(self.train_on_eight_tasks(reward, max_error_rate=0.02), "error")
        self.assert_told(r"a batch of \d groups has failed, so each of them is scored again alone: .*ZeroDivisionError")
        with self.assertRaises(starling.EpisodeError) as caught:
            self.train_on_eight_tasks(reward).wait()
        self.assertEqual((caught.exception.task_id, type(caught.exception.__cause__)), ("row-000003", ZeroDivisionError))

    def test_a_hung_call_counts_only_against_its_own_group(self):
        def reward(id, **_):
            return self.over.wait() if "row-000003" in id else [1] * len(id)

        self.assert_only_one_task_fails(self.train_on_eight_tasks(reward, episode_timeout=2), "timeout")
        self.assert_told("scored again alone: it exceeded the episodes' time limit of 2 s")

    def test_a_hung_coroutine_is_cancelled_each_time(self):
        async def reward(id, **_):
            if "row-000003" in id:
                hung.append(asyncio.current_task())
                await asyncio.sleep(3600)
            return [1] * len(id)

        hung = []
        self.assert_only_one_task_fails(self.train_on_eight_tasks(reward, episode_timeout=2), "timeout")
        until(lambda: all(task.cancelled() for task in hung))

    def test_each_completion_of_a_batch_comes_with_its_own_environment(self):
        class Room:
            def reset(self, answer, **_):
                self.answer = int(answer)

        def reward(environments, **_):
            return [it.answer for it in environments]

        keys = {"environment_factory": Room, "concurrency": 4, "groups_per_step": 6}
        model = write_model(self.out, ["Done."])
        self.assert_own_rewards(self.train(model=model, tasks=ROWS, reward=reward, batch_rewards=True, **keys).wait(), 12)

    def test_the_argument_is_checked(self):
        self.assertRaisesRegex(TypeError, "batch_rewards: expected True or False, got 8", self.train, reward=correct, batch_rewards=8)
        self.assertRaisesRegex(TypeError, "with `batch_rewards`, expected `reward`", self.train, agent=len, batch_rewards=True)


class Reuse(Case):
    def test_threads_and_connections_do_not_grow_with_the_episodes(self):
        def agent(episode):
            assert mark.get(None) is None
            mark.set(episode)
            return bool(episode.chat(episode.task["prompt"]))

        mark = contextvars.ContextVar("mark")
        for functions in ({"reward": correct}, {"agent": agent}):
            job = self.train(tasks=ROWS, concurrency=2, groups_per_step=64, **functions)
            with (
                counted(threading.Thread, "start") as threads,
                counted(socket, "create_connection") as connections,
                counted(pathlib.Path, "read_text") as reads,
            ):
                job.wait()
            self.assertLessEqual(threads.call_count, 24)
            self.assertLessEqual(connections.call_count, 12)
            self.assertLessEqual(reads.call_count, 24)

    def test_tool_calls_start_no_threads_and_a_slow_one_is_named(self):
        def look() -> str:
            """Looks."""
            looks.append(until(lambda: "the tool `look` has blocked all episodes" in self.told.getvalue()))
            return "nothing"

        looks, model = [], write_model(self.out, [call("look"), "Done."])
        job = self.train(model=model, tasks=ROWS, tools=[look], reward=correct, concurrency=2, groups_per_step=24)
        with steered(), counted(threading.Thread, "start") as threads, mock.patch.object(_calls, "_SLOW_TOOL_S", 0):
            job.wait()
        self.assertEqual(len(looks), 48)
        self.assertLessEqual(threads.call_count, 24)


class Threads(unittest.TestCase):
    def test_an_idle_thread_ends_and_a_forked_child_starts_its_own(self):
        with mock.patch.object(_calls, "_THREAD_IDLE_MAX_S", 0.01):
            thread = _calls.in_thread(threading.current_thread).result()
            until(lambda: not thread.is_alive())
        _calls.in_thread(int).result()
        until(lambda: _calls._idle_threads)
        self.assertTrue(holds_in_child(lambda: _calls.in_thread(int, "1").result(60)))


class Echo(http.server.BaseHTTPRequestHandler):
    """Stands for a node. It answers with the caller's port and key, and with the status in the path."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.paths.append(self.path)
        self.server.sockets.add(self.connection)
        if self.path == "/break":
            self.close_connection = True
            return
        body = json.dumps({"port": self.client_address[1], "key": self.headers["Authorization"]}).encode()
        self.wfile.write(f"HTTP/1.1 {self.path[1:]} -\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)


class Connections(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        with mock.patch.object(_node, "program"):
            self.node = _node.Node(folder.name, (), starts=False)
        self.server = self.start("first")

    def start(self, token):
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Echo)
        server.paths, server.sockets = [], set()
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        (self.node.data / "node.json").write_text(json.dumps({"http": f"http://127.0.0.1:{server.server_port}"}))
        (self.node.data / "admin.token").write_text(token)
        return server

    def port(self):
        return self.node.request("/200", {})["port"]

    def test_a_connection_serves_each_key_and_outlasts_the_refusal_of_a_short_request(self):
        port = self.port()
        self.assertEqual(self.node.request("/200", {}, "own"), {"port": port, "key": "Bearer own"})
        self.assertRaises(_node.Refused, self.node.request, "/503", {})
        self.assertEqual(self.node.request("/200", {}), {"port": port, "key": "Bearer first"})
        self.assertRaises(_node.Refused, self.node.request, "/413", "long" * 2000)
        self.assertNotEqual(self.port(), port)

    def test_the_first_request_after_a_restart_reaches_the_new_node(self):
        self.port()
        self.server.sockets.pop().shutdown(socket.SHUT_RDWR)
        restarted = self.start("second")
        self.assertEqual(self.node.request("/200", {})["key"], "Bearer second")
        self.assertEqual((self.server.paths, restarted.paths), (["/200"], ["/200"]))

    def test_a_request_whose_connection_breaks_is_not_repeated(self):
        self.port()
        self.assertRaisesRegex(_node.Refused, "does not answer", self.node.request, "/break", {})
        self.port()
        self.assertEqual(self.server.paths, ["/200", "/break", "/200"])

    def test_a_forked_child_leaves_the_connection_to_its_parent(self):
        port = self.port()
        self.assertTrue(holds_in_child(lambda: self.port() != port))
        self.assertEqual(self.port(), port)

    def test_threads_get_their_own_responses(self):
        def ask(key):
            return {self.node.request("/200", {}, key)["key"] for _ in range(50)}

        answers = [_calls.in_thread(ask, key) for key in "abcd"]
        self.assertEqual([it.result() for it in answers], [{f"Bearer {key}"} for key in "abcd"])
        self.assertLessEqual(len(self.server.sockets), 8)


if __name__ == "__main__":
    unittest.main()
