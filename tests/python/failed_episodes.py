"""Scores and training count the model's failures, and no others. `starling` must be in PATH.

Logit biases script the embedded model, so that it gives one of two answers with equal chances.
"""

import functools
import itertools
import json
import os
import shlex
import subprocess
import sys
import threading
import unittest

from harness import PATIENCE, REPOSITORY, Node, acceptance, starling, until
from small_jobs import NODE, ROWS, SMALL, Case

PROMPT = ROWS[0]["prompt"]
SAMPLES = 32
LIMIT_S = round(3 * PATIENCE)
LEARNING = {
    "steps": 2,
    "groups_per_step": 2,
    "group_size": 8,
    "staleness_max": 0,
    "seed": 1,
    "trainer": {"learning_rate": 3e-4},
    "evaluate": {"at_start": True, "at_end": True, "samples": SAMPLES},
}
PROGRAM = """
import os, subprocess, time, starling

def is_first(name):
    try:
        os.mkdir(name)
    except FileExistsError:
        return False
    return True

def solve(episode):
    task = episode.task
    is_right = episode.chat(task["prompt"], max_tokens=1, logit_bias=task["bias"])["content"] == task["right"]
    {}

starling.run(solve)
"""
# It imports almost nothing, so that its start takes no noticeable part of its time limit, even on a busy machine.
HANGING = """
import _socket, posix, time

env = posix.environ
body = b'REQUEST'.replace(b"MODEL", env[b"STARLING_MODEL"])
connection = _socket.socket()
connection.connect(("127.0.0.1", int(env[b"OPENAI_BASE_URL"].split(b":")[2].split(b"/")[0])))
head = b"POST /v1/chat/completions HTTP/1.0\\r\\nHost: 127.0.0.1\\r\\nAuthorization: Bearer %s\\r\\nContent-Length: %d\\r\\n\\r\\n"
connection.sendall(head % (env[b"OPENAI_API_KEY"], len(body)) + body)
if b'"content":"RIGHT"' not in b"".join(iter(lambda: connection.recv(4096), b"")):
    time.sleep(3600)
print('{"reward": 5}')
"""


def suspension(pid, seconds):
    return ["sh", "-c", f"kill -STOP {pid}; sleep {seconds}; kill -CONT {pid}"]


@functools.cache
def coin():
    """A task whose right answer has a chance of one half."""

    def agent(episode):
        body = {"model": episode.model, "messages": PROMPT, "max_tokens": 1, "logprobs": True, "top_logprobs": 2}
        top.extend(job._node.request("/v1/chat/completions", body, episode.api_key)["choices"][0]["logprobs"]["content"][0]["top_logprobs"])
        return 0

    top = []
    keys = {**NODE, **SMALL, "steps": 0, "evaluate": {"at_start": True, "samples": 1}}
    job = starling.train(model={"name": "coin", "from": "embedded"}, tasks=ROWS, heldout=ROWS[:1], agent=agent, **keys)
    job.wait()
    return {"prompt": PROMPT, "right": top[1]["token"], "bias": {ord(it["token"]): 50 - it["logprob"] for it in top[:2]}}


def is_right(episode):
    return episode.chat(PROMPT, max_tokens=1, logit_bias=episode.task["bias"])["content"] == episode.task["right"]


class Coin(Case):
    def train(self, **keys):
        return super().train(tasks=[coin()], heldout=[coin()], **keys)

    def assert_learned(self, job, end, right=1, failed=0):
        before, after = job.wait().evaluations
        self.assertAlmostEqual(before.reward, (right + failed) / 2, delta=before.metrics["heldout_ci95/tasks"])
        self.assertAlmostEqual(before.reward, right + (failed - right) * before.ends[end] / SAMPLES)
        self.assertEqual(sum(before.ends.values()), SAMPLES)
        self.assertLess(after.ends.get(end, 0), 3)

    def start_node(self, name, *words):
        return Node(self, self.out / name, *words, "--device", "cpu")

    def write_program(self, ending, mode):
        folder = self.out / "agent"
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "agent.py").write_text(PROGRAM.format(ending))
        (folder / "agent.toml").write_text(f'command = "python3 agent.py"\nmode = "{mode}"\n')
        (folder / "starling.py").write_bytes((REPOSITORY / "examples/helpers/starling.py").read_bytes())
        return folder

    def own_agent(self, ending, mode, slots):
        folder = self.write_program(ending, mode)
        return ["--agent", shlex.join([sys.executable, "agent.py"]), "--agent-dir", folder, "--agent-mode", mode, "--slots", str(slots)]

    def submit(self, node, **keys):
        """A job whose episodes only the nodes' agents run."""
        return starling.attach(self.train(agent=len, clients="any", data=node.data, node_options=(), **keys))

    def assert_suspension_lowers_no_score(self, seconds):
        keys = {"steps": 0, "episode": {"time_limit_s": 4}, "evaluate": {"at_start": True, "samples": 4}}
        command = suspension("%d", seconds)
        ending = f"""if is_first("suspended"):
        subprocess.run([*{command[:2]}, {command[2]!r} % (os.getppid(), os.getppid())])
        raise TimeoutError
    return 3"""
        server = self.start_node("server", "node", "run")
        ticket = server.command("ticket")["ticket"]
        client = self.start_node("client", "join", ticket, "--role", "client", *self.own_agent(ending, "per-episode", 2))
        (score,) = self.submit(server, **keys).wait().evaluations
        self.assertEqual((score.reward, score.ends), (3, {"truncated": 4}))
        self.assertTrue(client.status()["agents"]["aborted"].keys() & {"suspended", "revoked", "end_refused"})

        def agent(episode):
            is_right(episode)
            if next(calls) == 0:
                subprocess.run(suspension(os.getpid(), seconds))
                raise TimeoutError
            return 3

        calls = itertools.count()
        (score,) = self.train(agent=agent, max_error_rate=0.5, **keys).wait().evaluations
        self.assertEqual((score.reward, score.ends), (3, {"truncated": 4}))


class Programs(Coin):
    def test_a_deployed_worker_that_crashes_on_the_wrong_answer_teaches_and_one_that_always_crashes_is_withdrawn(self):
        options = ["--role", "server,client", "--agent", "deployed", "--agent-unsandboxed", "--slots", "4"]
        node = self.start_node("node", "node", "run", *options)
        job = self.submit(node, **LEARNING)
        node.command("agent", "deploy", self.write_program("return 1 / is_right", "worker"), "--model", job.model)
        self.assert_learned(job, "error")

        job = self.submit(node, steps=1000)
        self.addCleanup(job.stop)
        node.command("agent", "deploy", self.write_program("return no_such_name", "worker"), "--model", job.model)
        why = "episodes failed; the newest: agent reported an error: NameError"
        until(lambda: why in str(node.command("agent", "list", "--model", job.model)))

    def test_a_program_that_hangs_on_the_wrong_answer_teaches_under_the_time_limit_of_the_job(self):
        request = json.dumps({"model": "MODEL", "messages": PROMPT, "max_tokens": 1, "logit_bias": coin()["bias"]})
        self.out.mkdir()
        (self.out / "hangs.py").write_text(HANGING.replace("REQUEST", request).replace("RIGHT", coin()["right"]))
        agent = ["--agent", shlex.join([sys.executable, "-S", str(self.out / "hangs.py")]), "--slots", "16"]
        node = self.start_node("node", "node", "run", "--role", "server,client", *agent)
        self.assert_learned(self.submit(node, episode={"time_limit_s": LIMIT_S}, **LEARNING), "timeout", right=5)


class Retries(Coin):
    def test_an_outage_and_a_shorter_limit_of_the_client_lower_no_score(self):
        ending = """if is_first("outage"):
        raise starling.Unavailable("no database")
    time.sleep(3600 * is_first("hang"))
    return -2"""
        agent = self.own_agent(ending, "per-episode", 2)
        node = self.start_node("node", "node", "run", "--role", "server,client", "--time-limit", "2", *agent)
        keys = {"steps": 0, "episode": {"time_limit_s": 600, "limit_reward": -9}, "evaluate": {"at_start": True, "samples": 4}}
        (score,) = self.submit(node, **keys).wait().evaluations
        self.assertEqual((score.reward, score.ends), (-2, {"truncated": 4}))
        self.assertEqual(node.status()["agents"]["aborted"].keys(), {"environment", "time_limit"})

    def test_a_suspension_lowers_no_score(self):
        self.assert_suspension_lowers_no_score(5)


@acceptance
class LongSuspension(Coin):
    def test_a_suspension_of_a_minute_lowers_no_score(self):
        self.assert_suspension_lowers_no_score(60)


class Scripts(Coin):
    def test_exceptions_under_max_error_rate_teach_and_outages_do_not_count(self):
        def agent(episode):
            answer = is_right(episode)
            if next(calls) == SAMPLES + 1:
                raise starling.Unavailable("no database")
            return -1 / answer

        calls = itertools.count()
        self.assert_learned(self.train(agent=agent, max_error_rate=0.9, episode={"limit_reward": -3}, **LEARNING), "error", -1, -3)

    def test_failures_are_unlearned_although_the_right_answer_earns_nothing(self):
        before, after = self.train(agent=lambda episode: 0 / is_right(episode), max_error_rate=0.9, **LEARNING).wait().evaluations
        self.assertGreater(before.ends["error"], 8)
        self.assertLess(after.ends.get("error", 0), 3)

    def test_an_exception_at_an_answer_that_the_job_cut_off_is_a_limit_and_any_other_stops_the_script(self):
        def agent(episode):
            if episode.chat(PROMPT, logit_bias={ord("1"): 100}, **fields).finish_reason == "length" and next(calls) % 2:
                raise RuntimeError("the response is incomplete")
            return 1

        fields, calls = {}, itertools.count()
        keys = {"agent": agent, "steps": 0, "evaluate": {"at_start": True, "samples": 4}}
        (score,) = self.train(**keys).wait().evaluations
        self.assertEqual((score.reward, score.ends), (0.5, {"truncated": 2, "max_tokens": 2}))
        fields["max_tokens"] = 2
        job = self.train(**keys)
        self.addCleanup(job.stop)
        self.assertRaisesRegex(starling.EpisodeError, "the response is incomplete", job.wait)

    def test_the_time_limit_of_the_job_fails_an_episode_and_a_shorter_timeout_retries_it(self):
        def agent(episode):
            is_right(episode)
            return next(calls) > 0 or over.wait()

        over = threading.Event()
        self.addCleanup(over.set)
        for of_job, own, reward in [(2, None, 0.75), (600, 2, 1)]:
            calls = itertools.count()
            keys = {"steps": 0, "episode": {"time_limit_s": of_job}, "evaluate": {"at_start": True, "samples": 4}}
            job = self.train(agent=agent, episode_timeout=own, concurrency=1, **keys).wait()
            self.assertEqual((job.evaluations[0].reward, job.retries["timeout"]), (reward, 1))


if __name__ == "__main__":
    unittest.main()
