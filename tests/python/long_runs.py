"""A script lasts as long as its job: agents that hang or fail, and nodes and scripts that stop. `starling` must be in PATH."""

import asyncio
import collections
import concurrent.futures
import itertools
import json
import signal
import subprocess
import sys
import threading
import time
import unittest
from unittest import mock

from harness import OPTIONS, REPOSITORY, Node, _node, starling, until
from small_jobs import ROWS, Case, command, correct
from starling import _failures, _job, _steps


def answer(episode):
    return bool(episode.chat(episode.task["prompt"]))


def in_background(function):
    """Unlike an executor's thread, this one lets a failed test end."""

    def run():
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    future = concurrent.futures.Future()
    threading.Thread(target=run, daemon=True).start()
    return future


class Failures(Case):
    def setUp(self):
        super().setUp()
        self.calls = itertools.count(1)
        self.over = threading.Event()
        self.addCleanup(self.over.set)

    def test_hung_agents_in_all_slots_do_not_stop_a_job_with_a_straggler_timeout(self):
        def agent(episode):
            # The leader calls no episode late before one has ended.
            return self.over.wait() if 2 <= next(self.calls) <= 5 else answer(episode)

        job = self.train(tasks=ROWS, agent=agent, concurrency=4, straggler_timeout_s=1, steps=3)
        self.assertEqual([step.reward for step in job], [1, 1, 1])

    def test_a_revoked_episode_frees_its_slot_and_its_coroutine_is_cancelled(self):
        async def agent(episode):
            if next(self.calls) == 1:
                (own,) = job._node.request("/v1/episodes", key=episode.api_key)["data"]
                job._node.request(f"/v1/episodes/{own['episode']}/abort", {}, episode.api_key)
                try:
                    await asyncio.sleep(3600)
                finally:
                    self.over.set()
            return await asyncio.to_thread(answer, episode)

        job = self.train(tasks=ROWS, agent=agent, concurrency=1)
        self.assertEqual([step.reward for step in job], [1])
        until(self.over.is_set)
        self.assert_told("the node has revoked")

    def test_an_agent_beyond_its_timeout_has_failed(self):
        def agent(episode):
            return answer(episode) and (next(self.calls) > 1 or self.over.wait())

        job = self.train(tasks=ROWS, agent=agent, concurrency=1, episode_timeout=2, staleness_max=0)
        (step,) = job
        self.assertEqual((step.reward, step.ends["timeout"], job.retries), (0.75, 1, {"error": 0, "timeout": 1}))
        self.assert_told("gets `episode.limit_reward`: it exceeded `episode_timeout` of 2 s")

    def test_a_hung_reward_function_costs_only_its_own_group(self):
        def reward(completions, **_):
            return self.over.wait() if next(self.calls) == 1 else [1] * len(completions)

        job = self.train(tasks=ROWS, reward=reward, concurrency=2, episode_timeout=2)
        (step,) = job
        self.assertEqual((step.reward, step.ends["timeout"], job.retries["timeout"]), (0.5, 2, 1))

    def test_a_wait_for_the_model_does_not_count_towards_the_timeout(self):
        def resume_later():
            time.sleep(3)
            command("node", "resume")

        def agent(episode):
            if next(self.calls) == 1:
                job._node.request("/starling/v1/pause", {})
                in_background(resume_later)
            return answer(episode)

        job = self.train(tasks=ROWS, agent=agent, concurrency=1, episode_timeout=2)
        self.assertEqual(job.wait().retries["timeout"], 0)

    def test_rare_exceptions_count_as_failures_and_frequent_ones_are_raised(self):
        def reward(completions, **_):
            return 1 / 0 if next(self.calls) == 1 else [len(completions)] * len(completions)

        job = self.train(tasks=ROWS, reward=reward, max_error_rate=0.02)
        (step,) = job
        self.assertEqual((step.reward, step.ends["error"], job.retries["error"]), (1, 2, 1))
        self.assert_told("gets `episode.limit_reward`: the reward function reward raised ZeroDivisionError")

        job = self.train(tasks=ROWS, agent=lambda _: 1 / 0, concurrency=1, max_error_rate=0.02)
        self.addCleanup(job.stop)
        with self.assertRaisesRegex(starling.EpisodeError, "(?s)ZeroDivisionError.*`max_error_rate` of 0.02") as caught:
            job.wait()
        self.assertEqual((type(caught.exception.__cause__), job.retries["error"]), (ZeroDivisionError, 2))

    def test_errors_at_the_allowed_rate_never_add_up(self):
        for every in (20, 1000):
            policy = _failures.FailurePolicy(error_rate_max=1 / every)
            for _ in range(50):
                for _ in range(every - 1):
                    policy.note_success()
                self.assertTrue(policy.note_error())
            self.assertFalse(policy.note_error())

    def test_bad_values_name_their_argument(self):
        for name, value in [("episode_timeout", 0), ("episode_timeout", "1m"), ("max_error_rate", 1), ("max_error_rate", float("nan"))]:
            with self.assertRaisesRegex(ValueError, f"^{name}: expected .* got {value!r}"):
                self.train(tasks=ROWS, reward=correct, **{name: value})

    def test_the_loop_asks_for_no_evaluations(self):
        job = self.train(tasks=ROWS, heldout=ROWS[:2], reward=correct, evaluate={"at_start": True, "samples": 2})
        begun = time.monotonic()
        with mock.patch.object(job._node, "request", wraps=job._node.request) as request:
            job.wait()
        paths = collections.Counter(call.args[0] for call in request.call_args_list if "/jobs" in call.args[0])
        # The display shows this model's evaluations, which it reads every five seconds, after a wait, and at its end.
        self.assertLessEqual(paths.pop(f"/starling/v1/jobs?model={job.model}&named={job.id}"), 3 + (time.monotonic() - begun) / 5)
        (path,) = paths
        self.assertEqual([(entry["steps"], entry["evaluations"]) for entry in job._node.request(path)["jobs"]], [(1, [])])
        self.assertEqual(len(job.evaluations), 1)
        starling.drop_model(job.model, data=job._node.data)
        until(lambda: not job._node.request(path)["jobs"])
        with mock.patch.object(_job, "_UNLISTED_MAX_S", 0):
            self.assertRaisesRegex(starling.Error, "has not listed job", job.wait)


class Branches(unittest.TestCase):
    def test_steps_keep_their_numbers_when_the_job_goes_on_in_another_branch(self):
        reader = _steps.StepReader()

        def read(*versions):
            records = [
                _steps.StepRecord({"version": version, "step": number, "metrics": {"episodes": {}, "reward": {}}}, {}, [])
                for number, version in enumerate(versions, 1)
            ]

            def fetch(version):
                return records[versions.index(version) :] if version in versions else records

            return [(step.number, record.summary["version"]) for step, record in reader.read(fetch)]

        self.assertEqual(read(11, 12, 13), [(1, 11), (2, 12), (3, 13)])
        self.assertEqual(read(11, 112), [(2, 112)])
        self.assertEqual(read(11, 12, 13, 14), [(4, 14)])
        self.assertEqual(read(11, 12, 13, 14, 215), [(5, 215)])
        self.assertEqual(read(11, 12, 13, 14, 215), [])


class Outages(Case):
    def start_server(self):
        return Node(self, self.out / "server", "node", "run", "--device", "cpu", "--election-timeout", "1s")

    def setUp(self):
        super().setUp()
        self.server = self.start_server()
        self.client = Node(self, self.out / "client", "join", self.server.command("ticket")["ticket"], "--role", "client")
        self.job = self.train(tasks=ROWS, reward=correct, steps=2, data=self.server.data, node_options=())

    def test_a_script_outwaits_its_server_and_its_own_node_which_stays_a_client(self):
        job = starling.attach(self.job.id, agent=answer, change_functions=True, data=self.client.data)
        self.server.stop()
        with mock.patch.multiple(_job, _UNLISTED_MAX_S=0, _WAIT_TOLD_AFTER_S=0):
            steps = in_background(lambda: [step.number for step in job])
            until(lambda: steps.done() or "waits for a server" in self.told.getvalue())
            self.client.stop()
            until(lambda: steps.done() or "waits for its node" in self.told.getvalue())
            node = _node.Node(self.client.data, OPTIONS)
            until(lambda: steps.done() or "has reached this node yet" in self.told.getvalue())
        self.start_server()
        until(steps.done)
        self.assertEqual(steps.result(), [1, 2])
        roles = [member["record"]["roles"] for member in node.request("/starling/v1/nodes")["nodes"]]
        self.assertEqual(sorted(roles), [["client"], ["server"]])

    def test_a_node_gives_back_the_episodes_of_its_dead_script(self):
        data = json.dumps(str(self.client.data))
        agent = "agent=lambda _: os.kill(os.getpid(), 9), change_functions=True"
        code = f"import os, starling; starling.attach({self.job.id!r}, {agent}, data={data}).wait()"
        self.assertEqual(subprocess.run([sys.executable, "-c", code], cwd=REPOSITORY / "python").returncode, -signal.SIGKILL)
        until(lambda: "a Python script has died" in self.client.log.read_text())
        self.assertEqual([step.number for step in self.job], [1, 2])


if __name__ == "__main__":
    unittest.main()
