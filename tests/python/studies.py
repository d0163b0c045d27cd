"""Studies on the embedded model, simulated ones, and the skill's commands. `starling` must be in PATH."""

import collections
import json
import math
import os
import pathlib
import random
import re
import signal
import subprocess
import sys
import threading
import unittest
from unittest import mock

from harness import REPOSITORY, starling
from small_jobs import NODE, ROOT, ROWS, SMALL, Case, command, correct, lines
from starling import _node, _study

SHUFFLED = random.Random(0).sample(ROWS, len(ROWS))
SETS = {"tasks": SHUFFLED[80:], "heldout": SHUFFLED[:40], "test": SHUFFLED[40:80]}
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(REPOSITORY / "python")}


def planner(directory, fatal_call):
    """Lowers the learning rate until the budget ends. It logs each training group, and dies in the one of number `fatal_call`."""

    def reward(**columns):
        if {"prompt": columns["prompts"][0], "answer": columns["answer"][0]} in SETS["tasks"]:
            print("group of", rate, flush=True)
            if next(calls) == fatal_call:
                os.kill(os.getpid(), signal.SIGKILL)
        return correct(**columns)

    calls, rate = iter(range(10**6)), 0.1
    keys = {"steps": 4, "groups_per_step": 4, "staleness_max": 0, "sampling": {"max_tokens": 5}, "evaluate": {"samples": 160}}
    keys.update(lease_ttl_s=5, trainer={"learning_rate": rate}, data=directory.parent / "node", **SETS)
    study = starling.study(directory, model="starling-byte", reward=reward, budget=160 + (3 + 8) * 288 + 100, **keys)
    try:
        trial = study.trial({}, "the settings as they came")
        while True:
            rate /= 100
            trial = study.trial({"trainer.learning_rate": rate}, f"the score was {trial.score:.2f}")
    except starling.BudgetExceeded:
        rate = "the confirmation"
    conclusion = study.conclude()
    print(json.dumps([conclusion.verdict, len(study.results()), study.remaining, conclusion.model]))


def copies():
    return [entry["model"] for entry in command("model", "list")["models"] if entry["model"].startswith("study-")]


class Studies(Case):
    def study(self, **keys):
        usual = {"model": "starling-byte", "reward": correct, "budget": 200, "seeds": 3, "evaluate": {"samples": 4}}
        return starling.study(self.out, **{**usual, **SETS, **NODE, **SMALL, **keys})

    def test_a_planner_repairs_a_learning_rate_through_a_kill_and_within_its_budget(self):
        def run(fatal_call):
            done = subprocess.run([sys.executable, __file__, "--plan", self.out, str(fatal_call)], capture_output=True, text=True)
            self.assertEqual(done.returncode, 0 if fatal_call < 0 else -signal.SIGKILL, done.stderr)
            return done.stdout.splitlines()

        self.assertEqual(copies(), [])
        run(16 + 8)
        said = run(-1)
        print((self.out / "report.md").read_text())
        self.assertEqual([said.count(f"group of {rate}") for rate in (0.1, 0.001)], [0, 8])
        self.assertEqual(json.loads(said[-1]), ["better", 3, 100, *copies()])
        self.assertEqual(run(-1), said[-1:])
        command("model", "drop", *copies())

    def test_neither_a_study_nor_the_skill_replaces_a_file_of_the_user(self):
        report, skill = self.out / "report.md", self.out / "starling/SKILL.md"
        skill.parent.mkdir(parents=True)
        install = [sys.executable, "-m", "starling.skill", self.out]
        for _ in range(2):
            subprocess.run(install, env=ENVIRONMENT, check=True)
        for file in (report, skill):
            file.write_text("mine")
        with self.assertRaisesRegex(starling.Error, "report would replace; name another directory"):
            self.study()
        self.assertEqual(subprocess.run(install, env=ENVIRONMENT, check=False).returncode, 2)
        self.assertEqual([report.read_text(), skill.read_text()], ["mine", "mine"])

    def test_bad_trials_start_nothing(self):
        study = self.study()
        for changes, message in [
            ({"learning_rate": 1}, "learning_rate: unknown key"),
            ({"trainer": {"learning_rte": 1}}, "unknown field `learning_rte`"),
            ({"group_size": 1}, "expected 2 to 256"),
            ({"reward": len}, "cannot change the reward"),
            ({"evaluate.samples": 1}, "cannot change the reward, the evaluation"),
            ({"steps": 50}, "may take 208 episodes and the confirmation 636, but 200 of 200 are left"),
        ]:
            self.assertRaisesRegex(starling.Error, message, study.trial, changes, "why")
        self.assertRaisesRegex(starling.Error, "expected 2 to 256", study.trials, [{}, {"group_size": 1}])
        self.assertRaisesRegex(starling.BudgetExceeded, "the 3 trials may take 88", study.trials, [{"steps": n} for n in (5, 6, 7)])
        self.assertRaisesRegex(ValueError, "^parallel: expected", study.trials, [{}], parallel=0)
        self.assertRaisesRegex(TypeError, "^trials: expected", study.trials, {"steps": 2})
        self.assertEqual((copies(), study.results()), ([], []))
        self.assertRaisesRegex(starling.Error, "got 1 that `heldout` has too", self.study, test=SHUFFLED[39:50])
        file = self.out / "test.json"
        file.write_text('{"n":2.0,"gap":null,"prompt":"é\\/"}\n', encoding="utf-8")
        self.assertRaisesRegex(starling.Error, "got 1 that `tasks` has too", self.study, tasks=[{"prompt": "é/", "n": 2}], test=file)
        self.assertEqual(study.conclude().verdict, "not shown")
        self.assertRaisesRegex(starling.Error, "is concluded", study.trial, {}, "why")
        for key, value in {"reward": lambda **_: [1], "heldout": SHUFFLED[:9], "budget": 999}.items():
            self.assertRaisesRegex(starling.Error, f"^{key}: expected what the study", self.study, **{key: value})

    def test_shared_tasks_are_found_in_every_kind_of_source(self):
        (self.out / "set").mkdir(parents=True)
        for split, prompts in {"train": "abc", "test": "dca"}.items():
            (self.out / f"set/{split}.csv").write_text("prompt,answer\n" + "".join(f"{prompt},x\n" for prompt in prompts))
        train, rows = self.out / "set/train.csv", [{"prompt": "b", "answer": "x"}]
        for tasks, test, shared in [
            (train, {"path": train}, 3),
            (self.out / "set", self.out / "set", 2),
            (rows, {"path": self.out / "set", "split": "train"}, 1),
            (train, {"command": ["echo", json.dumps(rows[0])]}, 1),
        ]:
            self.assertRaisesRegex(starling.Error, f"got {shared} that `tasks` has too", self.study, tasks=tasks, test=test)
        self.assertRaisesRegex(starling.Error, "^test: .*nowhere", self.study, test={"path": self.out / "set", "split": "nowhere"})
        self.study(tasks=rows, test=self.out / "set")

    def test_failed_pruned_and_interrupted_trials_are_reported_and_do_not_win(self):
        def reward(completions, trainer_state, **_):
            if trainer_state.max_steps in (3, 5):
                raise ValueError("a | b") if trainer_state.max_steps == 3 else KeyboardInterrupt
            return [1] * len(completions)

        model = self.train(tasks=ROWS, reward=correct).wait().model
        study = self.study(model=f"{model}@1", reward=reward, budget=9999, evaluate={"samples": 4, "every": 1})
        study.trial({"steps": 3}, "<b>")
        self.assertRaises(KeyboardInterrupt, study.trial, {"steps": 5}, "why")
        study.trial({"steps": 99}, "why", prune=lambda evaluation: True)
        self.assertEqual([trial.status for trial in study.results()], ["failed", "stopped", "stopped"])
        self.assertIsNone(study.conclude().winner)
        self.assertRegex(study.report.read_text(), r"steps = 3 \| \\<b\\> \| 0 \| failed: .*a \\\| b")
        self.assertEqual(copies(), [])

    def test_trials_and_confirmations_run_together_through_a_failure_and_an_interrupt(self):
        interrupts = [KeyboardInterrupt]
        threads = set()
        together = []

        def reward(completions, trainer_state, **_):
            threads.add(threading.current_thread())
            together.append(sum(job["end"] is None for job in node.request("/starling/v1/jobs")["jobs"] if "end" in job))
            if together[-1] == 2 and interrupts:
                raise interrupts.pop()
            if trainer_state.max_steps == 3:
                raise ValueError("three")
            return [1] * len(completions)

        node = _node.Node(NODE["data"], NODE["node_options"])
        study = self.study(reward=reward, budget=9999)
        wanted = [({"steps": 6}, "longer"), {"steps": 3}, {"steps": 2}, {"steps": 6}]
        self.assertRaises(KeyboardInterrupt, study.trials, wanted, parallel=2)
        self.assertEqual([trial.status for trial in study.results()], ["running", "running"])
        trials = study.trials(wanted, parallel=2)
        first = ("trial-1", "finished", 6)
        outcomes = [(trial.name, trial.status, len(trial.rewards)) for trial in trials]
        self.assertEqual(outcomes, [first, ("trial-2", "failed", 0), ("trial-3", "finished", 2), first])
        self.assertEqual(max(together), 2)
        together.clear()
        conclusion = study.conclude()
        self.assertEqual((max(together), conclusion.gain, threads), (2, 0, {threading.main_thread()}))
        self.assertEqual(copies(), [conclusion.model])
        command("model", "drop", conclusion.model)

    def test_studies_without_an_effect_rarely_say_better(self):
        class Simulated(_study.StudyJobs):
            def __init__(self, prefix, _):
                self._prefix = prefix

            check = keep_only = lambda *_: None

            def run(self, *_):
                return ()

            def close(self, trial):
                # A job's luck follows from its seed, so a confirmation on a trial's seed would inherit the winner's.
                draw = random.Random(f"{number} {trial.seed} {trial.changes}")
                chance = draw.gauss(0.5 + effect * bool(trial.changes), 0.05)
                trial.status, trial.score = "finished", sum(draw.random() < chance for _ in range(256)) / 256
                trial.margin = 1.96 * math.sqrt(trial.score * (1 - trial.score) / 256)

        verdicts, no_report = collections.Counter(), mock.patch.object(_study, "report", lambda *_: "")
        with mock.patch.object(_study, "StudyJobs", Simulated), mock.patch.object(os, "fsync", int), no_report:
            for number, effect in enumerate([0] * 1000 + [0.25, -0.25] * 50):
                self.out = ROOT / f"simulated-{number}"
                study = self.study(tasks="a", heldout="b", test="c", seeds=4)
                for rate in range(1, 7):
                    study.trial({"trainer.learning_rate": rate / 1e4}, "why")
                verdicts[effect, study.conclude().verdict] += 1
        print(verdicts)
        self.assertTrue(verdicts[0, "better"] <= 50 and verdicts[0.25, "better"] >= 40 and verdicts[-0.25, "worse"] >= 40)


class Skill(Case):
    def test_every_command_runs(self):
        self.out.mkdir()
        for name, rows in SETS.items():
            (self.out / f"{name}.jsonl").write_bytes(lines(rows))
        env = {**ENVIRONMENT, "STARLING_DATA": str(self.out / "node"), "PATH": f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"}
        subprocess.run([sys.executable, "-m", "starling.skill", ".claude/skills"], cwd=self.out, env=env, check=True)
        skill, script = (self.out / ".claude/skills/starling/SKILL.md").read_text(), "trap 'kill $(jobs -p) || true; wait' EXIT\n"
        for language, code in re.findall(r"(?ms)^```(\w+)\n(.*?)^```", skill):
            if language == "python":
                (self.out / re.match(r"# (\S+)", code)[1]).write_text(code)
            else:
                script += code
        self.assertNotRegex(skill, r"`(starling|python3?) ", "a command outside a block would not be run")
        done = subprocess.run(["bash", "-exo", "pipefail", "-c", script], cwd=self.out, env=env, capture_output=True, text=True)
        self.assertEqual(done.returncode, 0, done.stdout[-3000:] + done.stderr[-3000:])
        self.assertIn("**Verdict: ", done.stdout)
        self.assertTrue((self.out / "trained/model.safetensors").exists())


if __name__ == "__main__":
    if sys.argv[1:2] == ["--plan"]:
        planner(pathlib.Path(sys.argv[2]), int(sys.argv[3]))
    else:
        unittest.main()
