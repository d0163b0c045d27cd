"""Servers that are switched off and return, as real processes. It needs the wheel in this Python.

The logs of a test that fails stay in its directory.
"""

import json
import os
import pathlib
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import unittest

from harness import REPOSITORY, _node, acceptance, until
from readme import LORA_SCRIPT

STEPS = 24
EARLY_STOP, NIGHTFALL = 2, 20
NIGHT_S = 180
SERVER = ["--role", "server", "--threads", "1", "--device", "cpu", "--generation-after", "1m"]
AGENT = ["--agent", f"{shlex.quote(_node.program())} demo-agent --worker", "--agent-mode", "worker", "--slots", "8"]


class Mesh(unittest.TestCase):
    def setUp(self):
        self.root = pathlib.Path(tempfile.mkdtemp(prefix="home-machines-"))
        print(f"\nthe logs are in {self.root}", flush=True)
        self.nodes, self.programs = {}, {}
        self.addCleanup(lambda: self.stop(*self.nodes))

    def program(self, name):
        return [self.programs.get(name, _node.program()), "--data", self.root / name]

    def run_command(self, name, *words):
        return subprocess.run([*self.program(name), "--json", *words], capture_output=True, text=True, check=False)

    def command(self, name, *words):
        done = self.run_command(name, *words)
        self.assertEqual(done.returncode, 0, done.stderr)
        return json.loads(done.stdout)

    def start(self, name, *words, offline=False):
        namespace = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"] if offline else []
        options = ["--http", "127.0.0.1:0", "--no-port-mapping"]
        with (self.root / f"{name}.log").open("a") as log:
            self.nodes[name] = subprocess.Popen([*namespace, *self.program(name), *words, *options], stderr=log)
        if not offline:
            until(lambda: self.run_command(name, "status").returncode == 0)

    def stop(self, *names):
        for name in names:
            self.nodes[name].terminate()
        for name in names:
            self.nodes.pop(name).wait(60)

    def model(self, name):
        return next(iter(self.command(name, "status")["models"]), {})

    def steps(self, name):
        return sum(job["steps"] for job in self.model(name).get("jobs", []))

    def passed(self):
        self.stop(*self.nodes)
        shutil.rmtree(self.root)

    def start_all(self, servers, client_options=(), models=()):
        self.start(servers[0], "node", "run", *SERVER, *(f"--model={model}" for model in models))
        for name, options in [*((name, SERVER) for name in servers[1:]), ("client", ["--role", "client", *client_options])]:
            self.start(name, "join", self.command(servers[0], "ticket")["ticket"], *options)

    def submit_small_job(self, steps):
        tasks = json.dumps(str(REPOSITORY / "tasks/sums/train.jsonl"))
        settings = f"steps = {steps}\ngroups_per_step = 1\ngroup_size = 4\nsampling.max_tokens = 8\ntrainer.lora.rank = 4\n"
        settings += "model = { name = 'm', from = 'embedded' }\n"
        (self.root / "job.toml").write_text(f"name = 'small'\n{settings}tasks = [{{ name = 'sums', train = {tasks} }}]")
        self.command("a", "job", "submit", self.root / "job.toml")

    def wait_for_voters(self, name, count):
        until(lambda: len(self.model(name).get("voters", [])) == count)

    def wait_for_steps(self, name, more):
        goal = self.steps(name) + more
        until(lambda: self.steps(name) >= goal)


@acceptance
class TwoServers(Mesh):
    def setUp(self):
        super().setUp()
        self.start_all("ab", AGENT)
        self.submit_small_job(100_000)

    def settle(self):
        """Returns the leader and the follower."""
        for name in "ab":
            self.wait_for_voters(name, 2)
            self.wait_for_steps(name, 2)
        return "ab" if self.model("a")["is_leader"] else "ba"

    def test_training_goes_on_within_ten_seconds_when_either_gets_sigterm(self):
        for role in ("leader", "follower") * 2:
            leaves, stays = self.settle() if role == "leader" else reversed(self.settle())
            begun = time.monotonic()
            self.stop(leaves)
            # The first may be one that was logged before the stop.
            self.wait_for_steps(stays, 2)
            took = time.monotonic() - begun
            print(f"the other server committed two steps {took:.1f} s after the {role}'s SIGTERM", flush=True)
            self.assertLess(took, 10)
            self.start(leaves, "node", "run", *SERVER)
        self.passed()

    def test_they_train_again_after_both_have_stopped_in_turn_or_at_once_or_were_killed_while_stopping(self):
        for pause_s, is_killed in [(5, False), (0, False), (0.05, True), (0.3, True)]:
            order = self.settle()
            steps = self.steps(order[0])
            for name in order:
                self.nodes[name].terminate()
                time.sleep(pause_s)
                if is_killed:
                    self.nodes[name].kill()
            self.stop(*order)
            for name in order:
                self.start(name, "node", "run", *SERVER)
            self.settle()
            self.assertEqual(self.model("a")["line"]["generation"], 0)
            self.assertGreater(self.steps("a"), steps)
        self.passed()


@acceptance
class PreviousRelease(Mesh):
    """STARLING_TEST_PREVIOUS is the program of the previous release, whose protocol number differs."""

    def test_an_upgraded_server_waits_for_the_others_and_no_step_is_lost(self):
        self.programs = dict.fromkeys(["a", "b", "c", "client"], os.environ["STARLING_TEST_PREVIOUS"])
        self.start_all("abc", AGENT)
        self.submit_small_job(100_000)
        self.wait_for_voters("c", 3)
        self.wait_for_steps("c", 1)

        def upgrade(names):
            self.stop(*names)
            for name in names:
                del self.programs[name]
                self.start(name, "node", "run", *(["--role", "client", *AGENT] if name == "client" else SERVER))

        def status(name):
            return self.run_command(name, "status").stdout

        upgrade(["c"])
        # A command that needs a leader is what would make the lone server open a generation, after one minute.
        deadline = time.monotonic() + 90
        while time.monotonic() < deadline:
            self.run_command("c", "checkpoint", "pin", "m", "alone")
        for name in "ab":
            self.assertRegex(status("c"), "these voters run another release: [^.]*" + self.command(name, "status")["node"][:8])
        self.assertIn("upgrade that node", status("c"))
        self.assertIn("update this node", status("a") + status("b"))
        self.assertEqual(self.model("c")["line"]["generation"], 0)
        steps = self.steps("a")
        self.assertGreater(steps, self.steps("c"))
        upgrade(["client", "a", "b"])
        until(lambda: all(self.steps(name) > steps + 3 for name in "abc"))
        self.assertEqual([self.model(name)["line"]["generation"] for name in "abc"], [0, 0, 0])
        self.passed()


@acceptance
class RealModel(Mesh):
    """The README's script with LoRA runs on a client of three servers, one of which runs alone while the others are off."""

    def train(self, is_within_reach):
        """Returns the model as the lone server has it in the end, and the numbers of the steps that the script has printed."""
        # Only a server can add a model to the mesh.
        self.start_all("abc", models=[f"HuggingFaceTB/SmolLM2-135M-Instruct={os.environ['STARLING_TEST_SMOLLM2']}"])
        self.wait_for_voters("c", 3)
        (self.root / "train.py").write_text(LORA_SCRIPT)
        with (self.root / "script.out").open("w") as out, (self.root / "script.log").open("w") as log:
            environment = {**os.environ, "STARLING_DATA": str(self.root / "client")}
            script = subprocess.Popen([sys.executable, "-u", "train.py"], cwd=self.root, env=environment, stdout=out, stderr=log)
        self.addCleanup(script.kill)

        def reach(name, steps):
            until(lambda: script.poll() is not None or self.steps(name) >= steps, 1200)
            self.assertIsNone(script.poll(), (self.root / "script.log").read_text())

        reach("c", EARLY_STOP)
        self.stop("c")
        reach("a", NIGHTFALL)
        self.stop("a", "b")
        self.start("c", "node", "run", *SERVER, offline=not is_within_reach)
        time.sleep(NIGHT_S)
        if not is_within_reach:
            self.stop("c")
            self.start("c", "node", "run", *SERVER)
        self.start("a", "node", "run", *SERVER)
        self.start("b", "node", "run", *SERVER)

        self.assertEqual(script.wait(1200), 0, (self.root / "script.log").read_text())
        until(lambda: all(self.steps(name) == STEPS for name in "abc"))
        printed = (self.root / "script.out").read_text()
        before, after = map(float, re.findall(r"reward=([\d.]+)", printed))
        numbers = [int(number) for number in re.findall(r"^(\d+) ", printed, re.MULTILINE)]
        print(f"the held-out reward rose from {before:.3f} to {after:.3f}, and the script printed the steps {numbers}", flush=True)
        self.assertGreaterEqual(after - before, 0.4)
        self.assertEqual(numbers[-1], STEPS)
        self.assertTrue((self.root / "trained/model.safetensors").is_file())
        return self.model("c"), numbers

    def test_a_lone_server_out_of_the_clients_reach_opens_no_branch(self):
        model, numbers = self.train(is_within_reach=False)
        self.assertEqual((model["line"]["generation"], model["set_aside"]), (0, []))
        self.assertEqual(numbers, list(range(1, STEPS + 1)))
        self.passed()

    def test_a_lone_server_within_the_clients_reach_trains_and_the_longer_history_goes_on(self):
        model, _ = self.train(is_within_reach=True)
        set_aside = max(model["set_aside"], key=lambda version: version["steps"])
        print(f"generation {model['line']['generation']} went on from step {model['line']['steps']}; set aside: {set_aside}", flush=True)
        self.assertGreater(set_aside["steps"], 0)
        # If the lone server has overtaken the others, its own generation goes on.
        if model["line"]["generation"] > 1:
            self.assertGreaterEqual(model["line"]["steps"], NIGHTFALL)
        self.command("a", "checkpoint", "export", f"{model['model']}@{set_aside['name']}", "--out", self.root / "other")
        self.assertTrue((self.root / "other/model.safetensors").is_file())
        self.passed()


if __name__ == "__main__":
    unittest.main()
