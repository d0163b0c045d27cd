"""Resuming, forking and going back, from servers and from clients. `starling` must be in PATH."""

import array
import itertools
import json
import os
import subprocess
import time
import unittest

from harness import Node, acceptance, starling, until
from hub_stand_in import TOKEN
from small_jobs import HUB, NODE, ROWS, Case, chats, command, weights

LORA = {"lora": {"rank": 4, "alpha": 4}, "learning_rate": 3e-3, "schedule": {"shape": "constant"}}
WITH_KL = {"kl": {"estimator": "k3", "coefficient": 0.01}}
VARIED = {"tasks": ROWS, "group_size": 4, "staleness_max": 0, "sampling": {"max_tokens": 5, "temperature": 2}}


def checksum(completions, **_):
    return [sum(completion[0]["content"].encode()) % 7 for completion in completions]


def values(folder):
    data = weights(folder)
    return array.array("f", data[8 + int.from_bytes(data[:8], "little") :])


def distance(first, second):
    return max(abs(a - b) for a, b in zip(first, second))


def listed(node, job):
    return next(entry for entry in node.command("job", "list", "--dropped")["jobs"] if entry["job"] == job.id)


class Exactness(Case):
    options = ("--device", "cpu")

    def start(self):
        return Node(self, self.out / "server", "node", "run", "--election-timeout", "1s", *self.options)

    def compare(self, trainer):
        server = self.start()
        trainer = {**trainer, "schedule": {"warmup_steps": 2}}
        keys = {"transcripts": chats(ROWS, lambda _: "7"), "trainer": trainer, "data": server.data, "node_options": ()}
        whole = self.train(model={"name": "whole", "from": "embedded"}, steps=6, **keys).wait()
        expected = values(whole.export(self.out / "whole"))
        starling.drop_model("whole", data=server.data)
        first = self.train(steps=3, **keys).wait()
        halfway = values(first.export(self.out / "halfway"))
        server.stop()
        self.start()
        second = starling.resume(first.id, steps=3, data=server.data)
        self.assertEqual([step.number for step in second], [4, 5, 6])
        share = distance(values(second.export(self.out / "resumed")), expected) / distance(halfway, expected)
        print(f"{self.id()}: the weights differ by {share:.2%} of their change in the last three steps")
        self.assertLess(share, 0.01)
        self.assertNotIn("optimizer", self.told.getvalue().replace("saving the optimizer", ""))

    def test_adapters_after_three_and_three_steps_equal_those_after_six(self):
        self.compare(LORA)

    def test_weights_after_three_and_three_steps_equal_those_after_six(self):
        self.compare({"learning_rate": 1e-4})

    def test_the_engine_serves_the_first_weights_again_after_a_restart(self):
        def logprob(job, version):
            until(lambda: any((it["model"], it["version"]) == (job.model, version) for it in server.status()["serving"]), 300)
            question = {"model": job.model, "messages": ROWS[0]["prompt"], "temperature": 0, "max_tokens": 1, "logprobs": True}
            return server.insist("/v1/chat/completions", question)["choices"][0]["logprobs"]["content"][0]["logprob"]

        server = self.start()
        keys = {"transcripts": chats(ROWS, lambda _: "7"), "data": server.data, "node_options": ()}
        job = self.train(trainer=LORA, steps=3, **keys).wait()
        trained = logprob(job, 3)
        server.command("model", "use", f"{job.id}@0")
        first = logprob(job, 4)
        server.command("model", "use", job.id)
        self.assertAlmostEqual(logprob(job, 5), trained, places=4)
        untrained = self.train(model={"name": "untrained", "from": "embedded"}, steps=0, heldout=chats(ROWS[:1]), **keys)
        self.assertAlmostEqual(first, logprob(untrained.wait(), 0), places=4)
        self.assertGreater(abs(trained - first), 1e-3)


@acceptance
class ExactnessInPyTorch(Exactness):
    @property
    def options(self):
        return ("--device", "cpu", "--engine", "vllm", "--engine-python", os.environ["STARLING_TEST_PYTHON_ENGINE"])


class OneServer(Case):
    def test_rewards_and_divergences_go_on_as_in_one_job(self):
        def course(*jobs):
            return [(step.number, step.reward, round(step.metrics["train/reference_kl"], 5)) for job in jobs for step in job]

        for name, trainer in [("adapters", LORA), ("weights", {"learning_rate": 1e-4})]:
            keys = {**VARIED, "reward": checksum, "trainer": trainer, "algorithm": WITH_KL}
            expected = course(self.train(model={"name": f"whole-{name}", "from": "embedded"}, steps=4, **keys))
            model = {"name": f"split-{name}", "from": "embedded"}
            first = course(self.train(model=model, steps=2, **keys))
            # The settings that the second call leaves out are the stored ones, and not the defaults.
            second = starling.train(model=model, steps=2, resume=True, tasks=ROWS, reward=checksum, **NODE)
            self.assertEqual(first + course(second), expected)
            self.assertGreater(expected[2][2], 0)

    def test_a_fork_of_a_checkpoint_repeats_the_rest_of_a_decaying_schedule(self):
        trainer = {**LORA, "schedule": {"shape": "linear"}}
        job = self.train(transcripts=chats(ROWS, lambda _: "7"), steps=20, keep_every=2, trainer=trainer).wait()
        kept = command("checkpoint", "list")
        self.assertEqual(kept["usable"][job.model], [0, 6, 8, 10, 12, 14, 16, 17, 18, 19, 20])
        self.assertEqual(kept["pins"][job.model], {})
        fork = starling.resume(job, version=8, fork="from-eight")
        self.assertEqual([step.number for step in fork], list(range(9, 21)))
        self.assertLess(distance(values(fork.export(self.out / "fork")), values(job.export(self.out / "job"))), 1e-6)
        starling.resume(job, version=19, fork="from-nineteen").wait()
        self.assert_told("from its state of 1 step before step 19")
        longer = starling.resume(job, steps=5)
        self.assertAlmostEqual(list(longer)[0].metrics["train/learning_rate"], 6e-4)
        self.assert_told("goes on at 6.00e-4, as if 25 steps had been planned instead of 20")
        command("job", "export", longer.id, "--format", "jsonl", "--out", self.out / "curve")
        self.assertEqual([json.loads(line)["step"] for line in (self.out / "curve").read_text().splitlines()], list(range(1, 26)))

    def test_the_next_epoch_follows_a_resume_at_the_rate_that_is_asked_for(self):
        keys = {"transcripts": chats(ROWS[:4], lambda _: "7"), "trainer": {"learning_rate": 1e-4}}
        whole = self.train(model={"name": "into-second-epoch", "from": "embedded"}, steps=3, **keys).wait()
        first = self.train(steps=2, **keys).wait()
        before = values(first.export(self.out / "before"))
        faster = starling.resume(first, steps=1, fork="ten-times-faster", trainer={"learning_rate": 1e-3}).wait()
        after = values(starling.resume(first, steps=1).wait().export(self.out / "after"))
        change = distance(before, after)
        self.assertLess(distance(values(whole.export(self.out / "whole")), after), change / 100)
        self.assertAlmostEqual(distance(values(faster.export(self.out / "faster")), before) / change, 10, delta=0.1)

    def test_a_resumed_job_remembers_the_arguments_that_were_changed(self):
        def reward(completions, **_):
            return [0] * len(completions)

        first = self.train(tasks=ROWS, reward=reward, min_p=0.1, generation_kwargs={"stop": ["x"]}).wait()
        second = starling.resume(first, steps=1, reward=reward, min_p=0.2).wait()
        third = starling.resume(second, steps=1, reward=reward)
        self.assertEqual(third._entry()["script"]["generation_kwargs"], {"min_p": 0.2, "stop": ["x"]})
        third.wait()

    def test_a_job_without_its_teacher_is_refused_before_a_fork_is_made(self):
        def models():
            return [entry["model"] for entry in command("model", "list")["models"]]

        job = self.train(tasks=ROWS, teacher={"name": "dropped-teacher", "from": "embedded"})
        job.stop()
        starling.drop_model("dropped-teacher", data=NODE["data"])
        until(lambda: "dropped-teacher" not in models())
        self.assertRaisesRegex(starling.Error, "dropped-teacher was dropped", starling.resume, job, steps=1, fork="untaught", reward=[])
        self.assertNotIn("untaught", models())

    def test_the_version_before_a_collapse_is_kept_at_the_defaults(self):
        def collapsing(completions, **_):
            level = 0.95 if 6 <= next(groups) // 2 < 28 else 0.05
            return [level + 0.01 * i for i in range(len(completions))]

        groups = itertools.count()
        job = self.train(tasks=ROWS, reward=collapsing, steps=45, staleness_max=0).wait()
        self.assert_told("has fallen from .* --from peak --fork")
        kept = command("checkpoint", "list")["checkpoints"][job.model]
        self.assertEqual([(entry["step"], entry["kind"]) for entry in kept], [(0, "base"), (10, "peak"), (45, "last")])
        fork = starling.resume(job, version="peak", fork="before-collapse", steps=1, reward=checksum, change_functions=True)
        self.assertEqual([step.number for step in fork], [11])
        self.assert_told("no optimizer state of step 10 is kept.*nearest step with a state is 45")

    def test_a_refused_resume_leaves_the_job_running_and_an_accepted_one_stops_it(self):
        job = self.train(transcripts=chats(ROWS), steps=100_000, trainer=LORA, optimizer_state_every=99_999)
        until(lambda: listed(job._node, job)["steps"] > 1)
        for keys, words in [
            ({"trainer": {"lora": {"rank": 8}}}, "trainer.lora.rank: expected 4"),
            ({"trainer": {"learning_rate": 5}, "fork": "never"}, "trainer.learning_rate"),
            ({"version": "none", "fork": "never"}, "version: expected"),
            ({"fork": job.model}, "exists already"),
        ]:
            self.assertRaisesRegex(starling.Error, words, starling.resume, job, **keys)
        self.assertIsNone(listed(job._node, job)["end"])
        self.assertNotIn("never", [entry["model"] for entry in command("model", "list")["models"]])
        second = starling.resume(job, steps=1)
        self.assertEqual([step.number for step in second], [job.steps])
        self.assertNotRegex(self.told.getvalue(), "optimizer (starts|goes on)")
        self.assertRaisesRegex(starling.Error, "steps: expected the number of further steps", starling.resume, second)
        with self.assertRaisesRegex(starling.Error, "resume: expected a model with a job"):
            self.train(model={"name": "untrained", "from": "embedded"}, transcripts=chats(ROWS), resume=True)


class Team(Case):
    def start_server(self):
        return Node(self, self.out / "server", "node", "run", "--device", "cpu", "--election-timeout", "1s")

    def join(self, server, name, *options):
        client = Node(self, self.out / name, "join", server.command("ticket", *options)["ticket"], "--role", "client")
        until(lambda: len(client.status()["members"]) > 1)
        return client

    def test_an_invited_client_imports_forks_and_reads_what_was_dropped(self):
        server = self.start_server()
        client = self.join(server, "client")
        ids = [node.status()["node"] for node in (client, server)]
        self.addCleanup(os.environ.pop, "HF_TOKEN")
        os.environ["HF_TOKEN"] = TOKEN
        keys = {**VARIED, "reward": checksum, "trainer": LORA, "algorithm": WITH_KL, "node_options": ()}
        job = self.train(model=self.publish(gated=True), steps=1000, data=client.data, **keys)
        next(step for step in job if step.number == 2)
        self.assertTrue(HUB.downloads)
        server.command("job", "stop", job.id)
        self.assertEqual([listed(client, job)[key] for key in ("submitted_by", "stopped_by")], ids)

        fork = starling.resume(job, fork="fork", steps=2, reward=checksum)
        starling.drop_model(job.model, data=client.data)
        self.assertGreater(list(fork)[0].metrics["train/reference_kl"], 0)
        adapter = json.loads((fork.export(self.out / "adapter", adapter=True) / "adapter_config.json").read_text())
        self.assertEqual(adapter["base_model_name_or_path"], job.model)
        self.assertEqual([entry["name"] for entry in client.command("job", "list")["jobs"]], ["fork"])
        for node in (server, client):
            self.assertTrue(listed(node, job)["dropped"])
            node.command("job", "report", job.id, "--out", str(node.data / "report"))
            self.assertEqual(len(json.loads((node.data / "report/steps.json").read_text())), listed(node, job)["steps"])
        self.assertEqual(subprocess.run(["grep", "-rqF", TOKEN, server.data]).returncode, 1)

        stranger = self.join(server, "stranger", "--strangers")
        with self.assertRaisesRegex(starling.Error, "invit"):
            self.train(data=stranger.data, **keys)

    def test_a_server_that_is_killed_during_a_fork_leaves_a_whole_model_or_none(self):
        server = self.start_server()
        job = self.train(transcripts=chats(ROWS), steps=2, trainer=LORA, data=server.data, node_options=()).wait()
        begun = time.monotonic()
        server.command("job", "resume", job.id, "--steps=1", "--fork=unharmed")
        duration = time.monotonic() - begun
        expected = weights(starling.attach("unharmed", data=server.data).wait().export(self.out / "unharmed"))
        for share in (0.2, 0.4, 0.6, 0.7, 0.8, 0.9):
            name = f"killed-at-{share}"
            words = ["job", "resume", job.id, "--steps=1", f"--fork={name}"]
            with subprocess.Popen(["starling", "--data", server.data, *words], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL):
                time.sleep(share * duration)
                server.process.kill()
                server.process.wait()
            server = self.start_server()
            try:
                server.command(*words)
            except starling.Error as error:
                self.assertIn("exists already", str(error))
            self.assertEqual(weights(starling.attach(name, data=server.data).wait().export(self.out / name)), expected)


if __name__ == "__main__":
    unittest.main()
