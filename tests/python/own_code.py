"""Only a run's own code runs its episodes, and scripts share a node. `starling` must be in PATH."""

import json
import pathlib
import shlex
import subprocess
import sys
import unittest

from harness import PATIENCE, REPOSITORY, Node, starling, until
from small_jobs import NODE, ROWS, SMALL, Case
from starling._locks import is_locked

PROGRAM = """
import sys
sys.path.insert(0, {package!r})
import starling

def solve(episode):
    episode.chat(episode.task["prompt"], max_tokens=1)
    return {reward}

starling.run(solve, **{keys!r})
"""
# It reports each step, and goes on when it gets a line or the end of its input.
SCRIPT = """
import sys, starling

def solve(episode):
    episode.chat(episode.task["prompt"])
    return 0

rewards = {{"agent": solve}} if {is_agent} else {{"reward": lambda completions, **_: [0] * len(completions)}}
job = starling.train(**rewards, **{keys!r})
for step in job:
    print(step.reward, flush=True)
    sys.stdin.readline()
print(*[evaluation.reward for evaluation in job.evaluations])
"""


def five(episode):
    episode.chat(episode.task["prompt"], max_tokens=1)
    return 5


def is_alive(pid):
    try:
        return ") Z " not in pathlib.Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False


class OwnCode(Case):
    def write_agent(self, reward, **keys):
        folder = self.out / "agent"
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "agent.py").write_text(PROGRAM.format(package=str(REPOSITORY / "python"), reward=reward, keys=keys))
        (folder / "agent.toml").write_text('command = "python3 agent.py"\nmode = "worker"\n')
        return folder

    def agent_options(self, reward):
        agent = ["--agent", shlex.join([sys.executable, "agent.py"]), "--agent-dir", str(self.write_agent(reward))]
        return [*agent, "--agent-mode", "worker", "--slots", "2"]

    def submit(self, node, model, **keys):
        """A script's job, whose episodes this process does not run."""
        keys = {**SMALL, "steps": 1, "tasks": ROWS, "agent": five, "staleness_max": 0, **keys}
        job = starling.train(model={"name": model, "from": "embedded"}, data=node.data, **keys)
        return starling.attach(job)

    def assert_waits(self, node, reason, text):
        until(lambda: any(wait["reason"] == reason and text in wait["text"] for wait in node.status()["waits"]))

    def assert_reward(self, job, reward):
        self.assertEqual({step.reward for step in job}, {reward})


class SharedNode(OwnCode):
    def start(self, model, options=(), is_agent=False):
        keys = {**SMALL, "steps": 4, "tasks": ROWS, "heldout": ROWS[:2], "model": {"name": model, "from": "embedded"}}
        keys.update(data=str(self.out / "node"), node_options=[*NODE["node_options"], *options])
        words = [sys.executable, "-c", SCRIPT.format(keys=keys, is_agent=is_agent)]
        script = subprocess.Popen(words, cwd=REPOSITORY / "python", stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.addCleanup(script.communicate)
        self.addCleanup(script.kill)
        return script

    def node_pid(self):
        return json.loads((self.out / "node/node.json").read_text())["pid"]

    def assert_finishes(self, script):
        """Its three further steps and its two evaluations have only its own reward."""
        script.stdin.write("\n" * 4)
        script.stdin.flush()
        self.assertEqual(script.wait(300 * PATIENCE), 0)
        self.assertEqual([float(reward) for reward in script.stdout.read().split()], [0] * 5)

    def test_a_script_finishes_with_its_own_reward_after_the_one_that_started_the_node_is_killed(self):
        first = self.start("first", ["--role", "server,client", *self.agent_options(7)])
        self.assertEqual(float(first.stdout.readline()), 0)
        second = self.start("second", is_agent=True)
        self.assertEqual(float(second.stdout.readline()), 0)
        pid = self.node_pid()
        first.kill()
        first.wait()
        status = starling._node.Node(self.out / "node", (), starts=False).insist("/starling/v1/status")
        self.assertEqual((status["pid"], status["agents"]["started"]), (pid, 0))
        self.assert_finishes(second)
        self.assertFalse(is_locked(self.out / "node/python-node.lock"), "the last script waits for the node's end")
        until(lambda: not is_alive(pid))

    def test_scripts_that_start_at_once_share_a_node_until_the_last_is_killed(self):
        scripts = [self.start(model) for model in "abc"]
        self.assertEqual([float(script.stdout.readline()) for script in scripts], [0] * 3)
        pid = self.node_pid()
        for script in scripts[:2]:
            self.assert_finishes(script)
            self.assertEqual(self.node_pid(), pid)
        scripts[2].kill()
        until(lambda: not is_alive(pid))

    def test_a_node_that_a_user_started_outlives_its_scripts(self):
        node = Node(self, self.out / "node", "node", "run")
        script = self.start("a")
        self.assertEqual(float(script.stdout.readline()), 0)
        self.assert_finishes(script)
        self.assertEqual(node.status()["pid"], node.process.pid)


class Agents(OwnCode):
    def test_an_agent_skips_a_scripts_job_stays_with_its_model_and_is_restarted_for_each_job(self):
        server = Node(self, self.out / "server", "node", "run")
        client = Node(self, self.out / "client", "join", server.command("ticket")["ticket"], "--role", "client", *self.agent_options(7))
        job = self.submit(server, "of-script")
        self.assert_waits(client, "no_job", "of-script: its job belongs to a script")
        for node in (server, client):
            self.assert_waits(node, "no_script", "own agents do not run a script's job")
        subprocess.run([sys.executable, self.write_agent(3, job=job.id, data=str(client.data)) / "agent.py"], check=True)
        self.assert_reward(job, 3)

        self.write_agent(7)
        job = self.submit(server, "home", clients="any")
        self.assert_reward(job, 7)
        self.write_agent(8)
        self.assert_reward(starling.resume(job, steps=1), 8)
        self.assert_reward(starling.resume(job, steps=1, fork="fork", version=1), 8)
        self.assert_reward(self.submit(server, "home/copy-2", clients="any"), 8)

        other = self.submit(server, "other", clients="any")
        self.assert_waits(server, "no_client", "other")
        self.assert_waits(client, "no_job", "no job runs for home, with which this node's agent stays; `--models`")
        self.assertEqual(other._entry()["steps"], 0)

    def test_an_agent_that_finds_several_models_waits_until_it_is_told(self):
        server = Node(self, self.out / "server", "node", "run")
        jobs = [self.submit(server, model, clients="any") for model in "ab"]
        join = ["join", server.command("ticket")["ticket"], "--role", "client", *self.agent_options(7)]
        client = Node(self, self.out / "client", *join)
        self.assert_waits(client, "several_models", "(a, b), and `--models`")
        self.assertEqual(client.status()["agents"]["started"], 0)
        client.stop()
        Node(self, self.out / "client", *join, "--models", "*")
        for job in jobs:
            self.assert_reward(job, 7)

    def test_a_scripts_job_takes_only_a_bundle_that_was_deployed_for_it(self):
        node = Node(self, self.out / "node", "node", "run", "--role", "server,client", "--agent", "deployed", "--agent-unsandboxed")
        deploy = ["agent", "deploy", self.write_agent(7), "--model", "m"]
        job = self.submit(node, "m")
        node.command(*deploy)
        self.assert_reward(job, 7)
        self.assert_reward(starling.resume(job, steps=1), 7)
        self.assert_reward(self.submit(node, "m/evaluation", clients="any"), 7)

        job = self.submit(node, "m")
        self.assert_waits(node, "no_job", "m: its job belongs to a script")
        self.assert_reward(starling.attach(job, agent=five), 5)

        job = self.submit(node, "m")
        node.command(*deploy)
        self.assert_reward(job, 7)


if __name__ == "__main__":
    unittest.main()
