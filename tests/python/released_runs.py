"""A data directory that release 0.6.0 left, on today's program. `starling` must be in PATH.

The model `tiny` has had these jobs, whose versions are in brackets: `first` (1 to 3) and two resumes (4 and 5, then 6), `second` with its
warm start (7 to 10), an evaluation, and `third` (11 to 16), which has adapters and is halfway. `forked` is a fork of `first` at step 5.
The models `adapters` and `weights` have had three steps from the source `other`, and `all-adapters` and `all-weights` six.
"""

import array
import hashlib
import json
import re
import shutil
import subprocess
import unittest

from harness import REPOSITORY, Node, starling, until
from resuming import distance, values
from small_jobs import Case

RELEASED = REPOSITORY / "tests/released"
THEN = json.loads((RELEASED / "d5a495b/runs.json").read_text())
AGENT = ["--role", "server,client", "--agent", "python3 agent.py --worker", "--agent-mode", "worker", "--slots", "2"]


class Upgraded(Case):
    def start(self, has_agent: bool = False) -> None:
        self.out.mkdir()
        subprocess.run(["tar", "-xJf", RELEASED / "d5a495b/runs.tar.xz", "--no-same-owner", "-C", self.out], check=True)
        agent = shutil.copytree(RELEASED / "794d224/agents/python", self.out / "agent")
        options = [*AGENT, "--agent-dir", agent] if has_agent else []
        self.node = Node(self, self.out / "data", "node", "run", "--device", "cpu", "--election-timeout", "1s", *options)
        until(lambda: len(self.node.command("model", "list")["models"]) == 6)

    def jobs(self) -> dict[str, dict]:
        jobs = self.node.command("job", "list")["jobs"]
        self.assertEqual(len({job["name"] for job in jobs}), len(jobs), jobs)
        return {job["name"]: job for job in jobs}

    def finished(self, name: str, steps: int) -> dict:
        job = until(lambda: (job := self.jobs()[name])["end"] and job)
        self.assertEqual((job["end"], job["steps"]), ("finished", steps), job)
        return job

    def export(self, *words: str) -> str:
        """The hash of the exported weights, which stay in the folder `export` until the next call."""
        folder = self.out / "export"
        shutil.rmtree(folder, ignore_errors=True)
        self.node.command("checkpoint", "export", *words, "--out", folder)
        return hashlib.sha256(next(folder.glob("*.safetensors")).read_bytes()).hexdigest()

    def weights(self, version: str) -> array.array:
        self.export(version)
        return values(self.out / "export")

    def losses(self, job: str) -> dict[str, float]:
        curve = self.out / "curve"
        curve.unlink(missing_ok=True)
        self.node.command("job", "export", job, "--format", "jsonl", "--out", curve)
        points = map(json.loads, curve.read_text().splitlines())
        return {str(point["step"]): point["train/loss"] for point in points if "train/loss" in point}

    def train_from_source(self, name: str, model: str, source: str) -> None:
        """Repeats the first step of the job `first`, or of `weights`."""
        (self.out / "job.toml").write_text(
            f"name = '{name}'\nmodel = {{ name = '{model}', path = '{source}' }}\nsteps = 1\n"
            "transcripts = { train = 'chats.jsonl', batch_size = 2 }\ntrainer.learning_rate = 1e-3"
        )
        self.node.command("job", "submit", self.out / "job.toml")
        self.finished(name, 1)
        self.assertEqual(self.weights(f"{name}@0"), values(self.out / source))


class AsItWas(Upgraded):
    def test_every_run_is_listed_with_its_curve_and_scores(self):
        self.start()
        jobs = self.jobs()
        self.assertEqual({name: job["submissions"] for name, job in jobs.items()}, THEN["ids"])
        rows = {name: (job["first_step"], job["steps"], job["of"], job["end"], job["best_step"]) for name, job in jobs.items()}
        expected = {
            "first": (0, 6, 6, "finished", 6),
            "forked": (5, 7, 7, "finished", 7),
            "second (warm start)": (0, 2, 2, "finished", None),
            "second": (0, 2, 2, "finished", None),
            "third": (0, 6, 12, None, 0),
        }
        self.assertEqual({name: rows[name] for name in expected}, expected)
        self.assertEqual({name: self.losses(name) for name in THEN["losses"]}, THEN["losses"])
        scored = {name: sorted({it["step"] for it in jobs[name]["evaluations"]}) for name in ("first", "forked", "third")}
        self.assertEqual(scored, {"first": [0, 3, 5, 6], "forked": [5, 7], "third": [0, 3]})
        evaluation = jobs["evaluation on tasks.jsonl"]
        self.assertEqual((evaluation["of"], evaluation["origin"]["job"], evaluation["origin"]["step"]), (0, jobs["second"]["job"], 2))

    def test_all_that_it_exported_has_the_same_bytes(self):
        self.start()
        then = THEN["exports"]
        self.assertEqual({words: self.export(*re.sub(r"@(\d)", r"@v\1", words).split()) for words in then}, then)
        by_step = {"first@2": "tiny@2", "first@best": "tiny@6", "first": "tiny@6", "second": "tiny@10", "third@0": "tiny@10"}
        by_step |= {"third@3": "tiny@13", "tiny@3": "tiny@13", "forked@6": "forked@1"}
        self.assertEqual({now: self.export(now) for now in by_step}, {now: then[name] for now, name in by_step.items()})

    def test_an_earlier_run_says_which_weights_are_gone(self):
        self.start()
        self.assertEqual([kept["step"] for kept in self.jobs()["first"]["kept"]], [2, 5, 6])
        gone = "weights of step 3 of job .* are gone, and its nearest kept steps are 2 and 5"
        self.assertRaisesRegex(starling.Error, gone, self.export, "first@3")
        self.assertRaisesRegex(starling.Error, gone, self.node.command, "job", "resume", "first", "--from", 3, "--steps", 1)
        self.assertRaisesRegex(starling.Error, "weights of step 0 of job .* are gone", self.export, "first@0")


class GoesOn(Upgraded):
    def test_the_running_job_finishes_and_resumes_after_its_model_has_restarted(self):
        self.start(has_agent=True)
        third = self.finished("third", 12)
        self.assertEqual([it["step"] for it in third["evaluations"]], [0, 3, 6, 9, 12])
        last = self.export("third")

        self.train_from_source("again", "tiny", "tiny")
        self.assertAlmostEqual(self.losses("again")["1"], THEN["losses"]["first"]["1"], places=3)
        self.assertEqual(self.export("third"), last)
        for now, then in {"third@0": "tiny@10", "first": "tiny@6", "tiny@early": "tiny@early"}.items():
            self.assertEqual(self.export(now), THEN["exports"][then], now)

        self.assertNotIn("warnings", self.node.command("job", "resume", "third", "--steps", 1))
        self.assertEqual(self.finished("third", 13)["job"], third["job"])
        self.assertEqual(self.export("tiny", "--base"), THEN["exports"]["tiny --base"])
        self.assertEqual(list(self.losses("third")), [str(step) for step in range(1, 14)])

    def test_an_earlier_run_resumes_from_its_pinned_last_version(self):
        self.start()
        self.node.command("job", "stop", "third")
        resumed = self.node.command("job", "resume", "first", "--steps", 1)
        self.assertEqual(resumed["warnings"], ["no optimizer state of step 6 is kept, so the optimizer starts anew"])
        self.finished("first", 7)
        # A step's loss is measured before its update, so it does not depend on the optimizer.
        self.assertAlmostEqual(self.losses("first")["7"], THEN["losses"]["forked"]["7"], places=3)
        self.assertEqual(self.export("third"), THEN["exports"]["tiny"])

    def test_a_deletion_or_a_resume_takes_nothing_from_the_other_runs(self):
        def kept():
            return {name: [entry["step"] for entry in job["kept"]] for name, job in self.jobs().items() if name != "third"}

        self.start()
        self.node.command("job", "stop", "third")
        before = kept()
        self.node.command("job", "resume", "third")
        self.node.command("job", "stop", "third")
        self.assertEqual(kept(), before)
        self.node.command("job", "delete", "third")
        self.assertEqual(kept(), before)

    def resume_exactly(self, name: str) -> None:
        halfway, expected = self.weights(f"all-{name}@3"), self.weights(f"all-{name}")
        job = starling.resume(name, steps=3, data=self.node.data)
        self.assertEqual([step.number for step in job], [4, 5, 6])
        self.assertLess(distance(self.weights(name), expected) / distance(halfway, expected), 0.01, name)

    def test_its_three_steps_and_three_resumed_ones_equal_its_six(self):
        self.start()
        for name in ("adapters", "weights"):
            self.resume_exactly(name)

    def test_they_do_so_too_with_another_run_in_between(self):
        self.start()
        for name in ("adapters", "weights"):
            self.train_from_source(f"between-{name}", name, "other")
            self.resume_exactly(name)


if __name__ == "__main__":
    unittest.main()
