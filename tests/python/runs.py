"""A job starts where it says, has one name and one numbering, and keeps its results. `starling` must be in PATH."""

import csv
import json
import subprocess
import sys
import time
import unittest

from harness import REPOSITORY, Node, acceptance, starling, until
from resuming import LORA, VARIED, WITH_KL, checksum, distance, values
from small_jobs import EMBEDDED, NODE, ROWS, SMALL, Case, chats, command, lines, weights

SEVENS = chats(ROWS, lambda _: "7")
EVALUATED = {"tasks": ROWS, "heldout": ROWS[:2], "staleness_max": 0}
KILLED = """
import os, starling
job = starling.train(reward=lambda completions, **_: [0] * len(completions), **{keys!r})
print(job.id, flush=True)
for step in job:
    os._exit(0)
"""


class Levels:
    """A reward function whose held-out score is the one that the test has set."""

    __name__ = "levels"
    level = 0.0

    def __call__(self, completions, **_):
        return [self.level] * len(completions)


def stored_bytes(data):
    return sum(path.stat().st_size for path in data.rglob("*") if path.is_file() and "files" in path.parts)


def models():
    return [entry["model"] for entry in command("model", "list")["models"]]


class Starts(Case):
    def directory(self):
        (self.out / self.name).mkdir(parents=True)
        for name, content in EMBEDDED.items():
            (self.out / self.name / name).write_bytes(content)
        return self.out / self.name

    def test_a_script_that_runs_twice_gives_the_same_bits(self):
        sources = {"adapters": (self.publish(), LORA), "weights": (self.directory(), {"learning_rate": 1e-4})}
        for kind, (model, trainer) in sources.items():
            jobs = [self.train(model=model, **VARIED, reward=checksum, trainer=trainer, steps=3).wait() for _ in range(2)]
            first, second = (weights(job.export(self.out / f"{kind}-{job.id}")) for job in jobs)
            self.assertEqual(first, second)
            self.assertEqual(jobs[0].model, jobs[1].model)
            self.assertNotEqual(first, weights(jobs[1].export(self.out / f"{kind}-start", version=0)))
            self.assert_told(f"starts again from the weights .* job .*{jobs[0].id[:8]}. is kept")
            self.assertEqual([step.number for step in starling.attach(jobs[1])], [1, 2, 3])

    def test_a_models_name_and_a_jobs_version_mean_those_weights(self):
        def start(job):
            return weights(job.export(self.out / f"start-{job.id}", version=0))

        first = self.train(transcripts=SEVENS, steps=2, keep_every=1, name="earlier", trainer=LORA).wait()
        halfway, last = (weights(first.export(self.out / f"step-{step}", version=step)) for step in (1, 2))
        self.assertEqual(start(self.train(model=first.model, transcripts=SEVENS, trainer=LORA).wait()), last)
        self.assertEqual(start(self.train(model="earlier@1", transcripts=SEVENS).wait()), halfway)
        command("model", "use", "earlier")
        command("checkpoint", "export", first.model, "--out", self.out / "served")
        self.assertEqual(weights(self.out / "served"), last)
        for model, words in [("erlier", 'no model "erlier"'), ("earlier@9", "a step of job earlier from 0 to 2")]:
            self.assertRaisesRegex(starling.Error, words, self.train, model=model, transcripts=SEVENS)
        self.assertRaisesRegex(starling.Error, "the nearest are earlier", command, "job", "delete", "erlier")
        (self.out / "job.toml").write_text("model = 'Qwen3-0.6B'\nsteps = 1\ntasks = 'callers'")
        self.assertRaisesRegex(starling.Error, 'no model "Qwen3-0.6B"', command, "job", "submit", self.out / "job.toml")

    def test_a_job_whose_script_is_gone_makes_way_and_a_busy_model_gets_a_copy(self):
        keys = {**SMALL, "model": {"name": self.name, "from": "embedded"}, "tasks": ROWS, "steps": 1000, "data": str(NODE["data"])}
        left = self.train(tasks=ROWS, reward=checksum, steps=1000)
        next(iter(left))
        script = [sys.executable, "-c", KILLED.format(keys=keys)]
        killed = starling.attach(subprocess.check_output(script, cwd=REPOSITORY / "python", text=True).strip(), data=NODE["data"])
        self.assertEqual((left.state, killed.state, killed.model), ("stopped", "running", self.name))
        busy = self.train(tasks=ROWS, reward=checksum, steps=1000)
        self.assertEqual((killed.state, busy.model), ("stopped", self.name))
        self.assertRaisesRegex(starling.Error, f"has taken no step.*{killed.id[:8]}", until_started, busy, self.out / "none")
        for _ in range(2):
            self.assertEqual(self.train(tasks=ROWS, reward=checksum).wait().model, f"{self.name}/copy-1")
        self.assert_told(f"is busy with job .*, so this job trains its copy {self.name}/copy-1")
        busy.stop()
        steps = left.steps
        self.assertEqual([step.number for step in starling.resume(left, steps=1, reward=checksum)], [steps + 1])

    def test_a_dropped_model_does_not_block_its_source(self):
        model = self.publish()
        starling.drop_model(self.train(model=model, transcripts=SEVENS).wait().model, **NODE)
        self.assertEqual([self.train(model=model, transcripts=SEVENS).wait().model for _ in range(2)], [f"{model}-2"] * 2)

    def test_a_teacher_is_its_source_and_is_not_trained_while_it_teaches(self):
        teacher = {"name": "trained-teacher", "from": "embedded"}
        self.train(model=teacher, transcripts=SEVENS, steps=8, trainer={"learning_rate": 1e-3}).wait()
        (step,) = self.train(tasks=ROWS, teacher=teacher)
        self.assertLess(abs(step.metrics["train/teacher_kl"]), 1e-3)
        student = self.train(tasks=ROWS, teacher="trained-teacher", steps=1000)
        (self.out / "job.toml").parent.mkdir(parents=True)
        (self.out / "job.toml").write_text("model = 'trained-teacher'\nsteps = 1\ntasks = 'callers'")
        until(lambda: student.id in [entry["job"] for entry in command("model", "list")["models"]])
        self.assertRaisesRegex(starling.Error, "is the teacher of job", command, "job", "submit", self.out / "job.toml")
        student.stop()


def until_started(job, folder):
    until(lambda: job._entry()["version"] is not None)
    command("checkpoint", "export", job.model, "--out", folder)


class Resumes(Case):
    def test_three_steps_another_job_and_three_more_equal_six(self):
        for kind, trainer in [("adapters", LORA), ("weights", {"learning_rate": 1e-4})]:
            keys = {**VARIED, "reward": checksum, "trainer": trainer, "algorithm": WITH_KL}
            whole = self.train(steps=6, **keys).wait()
            split = self.train(steps=3, **keys).wait()
            self.train(transcripts=SEVENS, steps=6, trainer=LORA).wait()
            resumed = starling.resume(split, steps=3, reward=checksum)
            self.assertEqual((resumed.id, [step.number for step in resumed]), (split.id, [4, 5, 6]))
            self.assertEqual([step.reward for step in starling.attach(split)], [step.reward for step in starling.attach(whole)])
            expected, got = (values(job.export(self.out / f"{kind}-{job.id}")) for job in (whole, split))
            halfway = values(split.export(self.out / f"{kind}-halfway", version=3))
            self.assertLess(distance(got, expected) / distance(halfway, expected), 0.01)
        self.assertNotRegex(self.told.getvalue(), "optimizer (starts|goes on)")

    def test_all_four_ways_to_resume_store_the_same_settings(self):
        def second(completions, **_):
            return [1] * len(completions)

        functions = {"reward": [checksum, second]}
        script = {"reward_weights": [1, 0.25], "chat_template_kwargs": {"enable_thinking": False}, "min_p": 0.1}
        keys = {**EVALUATED, "evaluate": {"every": 50, "samples": 2}, "sampling": {"max_tokens": 4}, "trainer": LORA, "seed": 5}
        job = self.train(**keys, **functions, **script, name="four", episode={"max_turns": 3}, strangers="trusted").wait()
        (self.out / "job.toml").parent.mkdir(parents=True)
        (self.out / "job.toml").write_text(f"model = '{self.name}'\nsteps = 1\nresume = true")
        ways = [
            lambda: command("job", "resume", "four", "--steps=1"),
            lambda: command("job", "submit", self.out / "job.toml"),
            lambda: starling.resume("four", steps=1, **functions, **NODE).stop(),
            lambda: starling.train(model=job.model, steps=1, resume=True, **functions, **NODE).stop(),
        ]
        expected = job._entry()["script"]
        for resume in ways:
            report = resume() or {}
            starling.attach(job).stop()
            self.assertNotIn("it changes", str(report) + self.told.getvalue())
            self.assertEqual(job._entry()["script"], expected)
        self.assertEqual(len(job._entry()["submissions"]), 5)
        (step,) = starling.train(model=job.model, steps=1, resume=True, tasks=ROWS[:8], evaluate={"every": 0}, **functions, **NODE)
        self.assertEqual((step.number, step.reward * 4 % 1), (2, 0))
        self.assertEqual(step.reward, step.metrics["metrics/checksum"] + 0.25)
        self.assert_told("it changes evaluate.every from 50 to 0; tasks")

    def test_a_resume_without_the_jobs_functions_submits_nothing(self):
        def other(completions, **_):
            return [0] * len(completions)

        job = self.train(tasks=ROWS, reward=checksum).wait()
        for call in (
            lambda: starling.resume(job, steps=1),
            lambda: starling.resume(job, steps=1, reward=other),
            lambda: starling.attach(job, reward=[checksum, other]),
            lambda: self.train(tasks=ROWS, reward=other, resume=True),
        ):
            self.assertRaisesRegex(starling.Error, "expected the functions of job .*checksum.*change_functions=True", call)
        self.assertRaisesRegex(TypeError, "resume=True", starling.resume, job, tasks=ROWS, reward=checksum)
        self.assertEqual(job._entry()["submissions"], [job.id])
        self.assertEqual([step.reward for step in starling.resume(job, steps=1, reward=other, change_functions=True)], [0])

    def test_an_evaluation_never_stands_for_the_job(self):
        job = self.train(**VARIED, reward=checksum, trainer=LORA).wait()
        scoring = self.train(model=job.model, steps=0, heldout=ROWS[:2], reward=checksum, evaluate={"samples": 2}).wait()
        resumed = starling.resume(job.name, steps=1, reward=checksum, **NODE)
        self.assertEqual((resumed.id, [step.metrics["train/learning_rate"] for step in resumed]), (job.id, [3e-3]))
        self.assertRaisesRegex(starling.Error, "got an evaluation", starling.resume, scoring, steps=1, reward=checksum)


class Scores(Case):
    def test_best_is_the_best_of_the_whole_job(self):
        levels = Levels()
        levels.level = 0.9
        job = self.train(**EVALUATED, reward=levels, steps=2, evaluate={"at_end": True, "samples": 2}, trainer=LORA).wait()
        for levels.level in (0.5, 0.4, 0.3):
            starling.resume(job, steps=2, reward=levels).wait()
        self.assertEqual([(it.step, round(it.reward, 3)) for it in job.evaluations], [(2, 0.9), (4, 0.5), (6, 0.4), (8, 0.3)])
        self.assertEqual((job.best.step, job.best.version), (2, 2))
        self.assertEqual(command("checkpoint", "export", f"{job.model}@best", "--out", self.out / "best")["step"], 2)
        self.train(**{**EVALUATED, "heldout": ROWS[2:4]}, reward=levels, resume=True).wait()
        self.assert_told("`best` begins anew; the best so far, step 2, is kept")
        self.assertEqual(job.best.step, 9)
        self.train(transcripts=SEVENS, steps=6).wait()
        self.assertEqual([kept["step"] for kept in job._entry()["kept"] if "best" in kept["kinds"]], [2, 9])
        self.assertRaisesRegex(starling.Error, "no best version", command, "checkpoint", "export", f"{job.model}@best", "--out", "none")

    def test_evaluations_and_exports_have_the_jobs_numbers(self):
        self.train(transcripts=SEVENS).wait()
        job = self.train(**EVALUATED, reward=checksum, steps=4, evaluate={"at_start": True, "every": 3, "samples": 2}).wait()
        starling.resume(job, steps=4, reward=checksum).wait()
        self.assertEqual([evaluation.step for evaluation in job.evaluations], [0, 3, 4, 6, 8])
        self.out.mkdir()
        command("job", "export", job.id, "--format=csv", "--out", self.out / "curve")
        with (self.out / "curve").open() as file:
            self.assertEqual(sorted({int(row["step"]) for row in csv.DictReader(file)}), list(range(9)))
        command("rollout", "export", job.id, "--evaluations", "--out", self.out / "episodes")
        rows = [json.loads(line) for line in (self.out / "episodes").read_text().splitlines()]
        self.assertEqual(sorted({row["step"] for row in rows if row["evaluation"]}), [0, 3, 4, 6, 8])
        self.assertEqual(sorted({row["step"] for row in rows if not row["evaluation"]} - {0}), list(range(1, 9)))
        self.assertEqual(command("job", "report", job.id, "--out", self.out / "report")["steps_committed"], 8)
        self.assertGreater(next(entry["version"] for entry in command("model", "list")["models"] if entry["model"] == job.model), 8)

    def test_held_out_tasks_that_were_given_are_evaluated(self):
        sets = [starling.TaskSet("with", ROWS, ROWS[:2]), starling.TaskSet("without", ROWS)]
        job = self.train(tasks=sets, reward=checksum, evaluate={"samples": 2}).wait()
        self.assertEqual([(it.step, it.reward == it.metrics["heldout/with"]) for it in job.evaluations], [(0, True), (1, True)])
        job = self.train(tasks=ROWS, reward=checksum).wait()
        self.train(**EVALUATED, reward=checksum, evaluate={"greedy": 2}, resume=True).wait()
        self.assertEqual([it.step for it in job.evaluations], [1, 2])

    def test_any_kept_version_is_scored_as_it_was_trained_and_nothing_changes(self):
        def length(completions, **_):
            return [len(completion[0]["content"]) + checksum([completion])[0] / 10 for completion in completions]

        keys = {**EVALUATED, "reward": length, "reward_weights": [2], "trainer": LORA, "sampling": {"max_tokens": 1, "temperature": 2}}
        job = self.train(**keys, steps=2, evaluate={"at_start": True, "every": 1, "greedy": 2}, keep_every=1).wait()
        newer = self.train(transcripts=SEVENS).wait()
        before = (job._entry(), command("model", "list")["models"])
        for expected in job.evaluations:
            got = starling.evaluate(job, version=expected.step, reward=length)
            self.assertEqual((got.step, got.reward), (expected.step, expected.reward))
        self.assertEqual(starling.evaluate(f"{job.id}@best", tasks=ROWS[:2], reward=length, **NODE).reward, job.best.reward)
        self.assertEqual(job._entry(), before[0])
        served = [entry for entry in command("model", "list")["models"] if entry["model"] == job.model]
        self.assertEqual([it["version"] for it in served], [it["version"] for it in before[1] if it["model"] == job.model])
        self.assertEqual([name for name in models() if name.startswith(job.model)], [job.model, f"{job.model}/evaluation"])
        self.assertEqual([it.id for it in starling.jobs(**NODE) if it.model.startswith(job.model)], [job.id, newer.id])
        self.assertRaisesRegex(TypeError, "expected `reward`", starling.evaluate, job)


class Results(Case):
    def test_results_stay_until_their_job_is_deleted_and_then_free_the_disk(self):
        node = Node(self, self.out / "node", "node", "run", "--election-timeout", "1s")
        keys = {"transcripts": SEVENS, "heldout": SEVENS[:2], "data": node.data, "node_options": ()}
        first = self.train(**keys, steps=3, trainer={"learning_rate": 1e-4}).wait()
        first.pin("kept", 2)
        expected = weights(first.export(self.out / "before"))
        second = self.train(**keys, steps=8, trainer={"learning_rate": 2e-4}).wait()
        node.stop()
        node.command("store", "gc", "--orphans")
        node.start()
        listed = starling.jobs(data=node.data)
        self.assertEqual([(job.id, job.steps, job.state) for job in listed], [(first.id, 3, "finished"), (second.id, 8, "finished")])
        self.assertEqual(weights(listed[0].export(self.out / "after")), expected)
        self.assertEqual(node.command("checkpoint", "export", f"{first.model}@kept", "--out", self.out / "pin")["step"], 2)
        with self.assertRaisesRegex(starling.Error, "are gone, and its nearest kept steps are 0 and 2"):
            first.export(self.out / "gone", version=1)

        size_bytes, before = first.size_bytes, stored_bytes(node.data)
        self.assertGreater(size_bytes, 2 * len(EMBEDDED["model.safetensors"]))
        first.delete()
        self.assert_told(r"free its disk space within \d+ s")
        until(lambda: before - stored_bytes(node.data) >= 0.95 * size_bytes)
        with self.assertRaisesRegex(starling.Error, "version: expected"):
            node.command("checkpoint", "export", f"{first.model}@kept", "--out", self.out / "none")
        second.delete()
        self.assertEqual(starling.jobs(data=node.data), [])
        node.command("checkpoint", "export", second.model, "--out", self.out / "served")
        self.assertEqual(weights(self.train(**keys, steps=3, trainer={"learning_rate": 1e-4}).wait().export(self.out / "again")), expected)

    def test_a_server_that_is_killed_while_a_job_starts_or_is_deleted_leaves_the_others_whole(self):
        node = Node(self, self.out / "node", "node", "run", "--election-timeout", "1s")
        keys = {"transcripts": SEVENS, "trainer": LORA, "data": node.data, "node_options": ()}
        kept = self.train(**keys, name="kept").wait()
        expected = weights(kept.export(self.out / "kept"))
        (self.out / "chats.jsonl").write_bytes(lines(SEVENS))
        (self.out / "job.toml").write_text(f"model = {{ name = '{self.name}', from = 'embedded' }}\nsteps = 1\ntranscripts = 'chats.jsonl'")
        for delay_s in (0.02, 0.05, 0.1, 0.2):
            for words in (["submit", self.out / "job.toml"], ["delete", self.train(**keys).wait().id]):
                arguments = ["starling", "--data", node.data, "job", *words]
                with subprocess.Popen(arguments, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL):
                    time.sleep(delay_s)
                    node.kill()
                node.start()
                until(lambda: all(job.state == "finished" for job in starling.jobs(data=node.data)))
        self.assertEqual(weights(kept.export(self.out / "again")), expected)
        for job in starling.jobs(data=node.data):
            job.export(self.out / job.id)


class Exports(Case):
    def test_an_export_replaces_an_earlier_one_unless_that_would_lose_something(self):
        folder = self.out / "trained"
        first, second = (self.train(transcripts=SEVENS, trainer=LORA, steps=steps, keep_every=0).wait() for steps in (1, 2))
        first.export(folder, adapter=True)
        self.assertRaisesRegex(starling.Error, "version: expected", second.export, folder, version=99)
        self.assertTrue((folder / "adapter_model.safetensors").exists())
        expected = weights(second.export(self.out / "other"))
        self.assertEqual(weights(second.export(folder)), expected)
        self.assertEqual(sorted(path.name for path in self.out.iterdir()), ["other", "trained"])
        self.assertFalse((folder / "adapter_model.safetensors").exists())

        # Later steps displace this version, so its export may be all that is left of it.
        passing = second.export(self.out / "passing", version=1)
        self.assertRaisesRegex(starling.Error, "is not empty", second.export, passing)

        (folder / "notes.txt").write_text("mine")
        self.assertRaisesRegex(starling.Error, "is not empty", first.export, folder)
        (folder / "notes.txt").unlink()
        second.delete()
        self.assertRaisesRegex(starling.Error, "is not empty", first.export, folder)
        self.assertEqual(weights(folder), expected)


class Pool(Case):
    def test_a_deployed_agent_and_a_volunteer_work_through_two_jobs(self):
        server = Node(self, self.out / "server", "node", "run", "--role", "server,client", "--agent", "deployed", "--agent-unsandboxed")
        ticket = server.command("ticket", "--strangers")["ticket"]
        volunteer = Node(self, self.out / "volunteer", "join", ticket, "--role", "server", "--serve-models", "pooled")
        (self.out / "agent").mkdir()
        solve = "lambda episode: len(episode.chat(episode.task['prompt'], max_tokens=4))"
        imports = f"import sys\nsys.path.insert(0, {str(REPOSITORY / 'python')!r})\nimport starling"
        (self.out / "agent/agent.py").write_text(f"{imports}\nstarling.run({solve})")
        (self.out / "agent/agent.toml").write_text('command = "python3 agent.py"\nmode = "worker"\n')
        (self.out / "tasks.jsonl").write_bytes(lines(ROWS))
        (self.out / "job.toml").write_text(
            "model = { name = 'pooled', from = 'embedded' }\nsteps = 3\ngroups_per_step = 2\ngroup_size = 4\nstrangers = 'trusted'\n"
            "trainer.lora.rank = 2\ntasks = [{ name = 'sums', train = 'tasks.jsonl' }]"
        )
        for number, last_version in enumerate((3, 7)):
            job = server.command("job", "submit", self.out / "job.toml")["job"]
            if number == 0:
                # A volunteer begins only while a job runs, and this one could end before it is announced.
                until(lambda: "serving model=pooled version=0" in volunteer.log.read_text())
                server.command("agent", "deploy", self.out / "agent", "--model", "pooled")
            self.assertEqual([step.number for step in starling.attach(job, data=server.data)], [1, 2, 3])
            until(lambda version=last_version: f"serving model=pooled version={version}" in volunteer.log.read_text())


@acceptance
class ManyJobs(Case):
    def test_after_1100_jobs_and_evaluations_there_is_one_copy_and_every_last_version_exports(self):
        node = Node(self, self.out / "node", "node", "run", "--history-quota", "1MB", "--election-timeout", "1s")
        keys = {"transcripts": SEVENS[:8], "heldout": SEVENS[:2], "trainer": LORA, "data": node.data, "node_options": ()}
        jobs, seconds = [], []
        for seed in range(550):
            begun = time.monotonic()
            jobs.append(self.train(**keys, seed=seed).wait())
            starling.evaluate(jobs[seed // 2])
            seconds.append(time.monotonic() - begun)
        print(f"a job and an evaluation took {sum(seconds[:50]) / 50:.2f} s at first, and {sum(seconds[-50:]) / 50:.2f} s at last")
        self.assertEqual([entry["model"] for entry in node.command("model", "list")["models"]], [self.name, f"{self.name}/evaluation"])
        listed = starling.jobs(data=node.data)
        self.assertEqual([job.id for job in listed], [job.id for job in jobs])
        adapters = {(job.export(self.out / job.id, adapter=True, base=False) / "adapter_model.safetensors").read_bytes() for job in listed}
        self.assertEqual(len(adapters), len(jobs))


if __name__ == "__main__":
    unittest.main()
