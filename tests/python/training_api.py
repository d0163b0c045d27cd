"""The package's `train` and `attach` against real nodes with the embedded model. The program `starling` must be in PATH."""

import asyncio
import json
import os
import pathlib
import pickle
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
import typing
import unittest

PACKAGE = pathlib.Path(__file__).parents[2] / "python"
sys.path.insert(0, str(PACKAGE))

import starling  # noqa: E402
from starling import _job_file, _node, settings  # noqa: E402

# The nodes end before this directory is removed, because exit handlers run in reverse order.
ROOT = tempfile.TemporaryDirectory()
OPTIONS = ["--threads", "1", "--no-port-mapping", "--device", "cpu", "--election-timeout", "1s"]
NODE = {"data": f"{ROOT.name}/shared", "node_options": OPTIONS}
SMALL = {"steps": 2, "groups_per_step": 2, "group_size": 2, "sampling": {"max_tokens": 4}}
ROWS = [{"prompt": [{"role": "user", "content": f"{n}+27"}], "answer": str(n + 27)} for n in range(31, 37)]
LIMIT_S = 60 * float(os.environ.get("STARLING_TEST_PATIENCE", 1))


def correct(completions, answer, **kwargs):
    return [float(c[0]["content"] == a) for c, a in zip(completions, answer)]


class Training(unittest.TestCase):
    def train(self, **keys):
        model = {"name": self._testMethodName, "from": "embedded"}
        job = starling.train(**{"model": model, "tasks": ROWS, **NODE, **SMALL, **keys})
        self.addCleanup(job.stop)
        return job

    def test_errors_can_be_passed_between_processes(self):
        refusal = starling.ModelError(400, '{"error": {"code": "episode_max_turns"}}')
        for error in (_node.Refused(503, "later", "no_work"), refusal, starling.EpisodeError("failed", "task-1")):
            copy = pickle.loads(pickle.dumps(error))
            self.assertEqual((type(copy), str(copy), vars(copy)), (type(error), str(error), vars(error)))

    def test_reward_functions_are_called_as_trl_calls_them(self):
        def checked(prompts, completions, completion_ids, answer, trainer_state, log_metric, log_extra, **kwargs):
            assert threading.current_thread() is threading.main_thread()
            assert {"prompt": prompts[0], "answer": answer[0]} in ROWS and trainer_state.max_steps == 2
            assert bytes(completion_ids[0][:1]).decode() == completions[0][0]["content"][:1]
            log_metric("logged", 7)
            return [1] * len(completions)

        async def later(completions, **kwargs):
            await asyncio.sleep(0)
            return [0.5] * len(completions)

        job = self.train(
            reward=[checked, later, lambda answer, **_: [None] * len(answer), lambda answer, **_: [3] * len(answer)],
            reward_weights=[1, 4, 1, 0], heldout=iter(ROWS[:2]), evaluate={"at_start": True, "every": 1, "samples": 2},
        )  # fmt: skip
        steps = list(job)
        self.assertEqual([(step.number, step.reward) for step in steps], [(1, 3), (2, 3)])
        reported = {name[8:]: value for name, value in steps[0].metrics.items() if name.startswith("metrics/")}
        self.assertEqual(reported, {"checked": 1, "later": 0.5, "lambda_3": 3, "logged": 7, "unscored": 0})
        self.assertEqual([(e.step, e.reward) for e in job.evaluations][:2], [(0, 3), (1, 3)])
        self.assertEqual(list(job), [])

    def test_metrics_equal_those_of_job_export_and_weights_are_exported(self):
        def agent(episode):
            episode.chat(episode.task["prompt"])
            return [episode.seed % 97], {"trains": episode.purpose == "train"}

        sets = [starling.TaskSet("a", ROWS, ROWS, weight=1), starling.TaskSet("b", ROWS, ROWS)]
        job = self.train(agent=agent, tasks=sets, evaluate={"at_end": True, "samples": 2, "greedy": 1}, trainer={"lora": {"rank": 2}})
        with self.assertRaisesRegex(starling.Error, "no step to export"):
            job.export(f"{ROOT.name}/early")
        ours = [step.metrics for step in job]
        ours[-1].update(job.evaluations[-1].metrics)
        file = pathlib.Path(ROOT.name, "curve.jsonl")
        _node.Node(NODE["data"], ()).command("job", "export", job.id, "--format", "jsonl", "--out", str(file))
        theirs = [{}, {}]
        for row in map(json.loads, file.read_text().splitlines()):
            del row["time"]
            theirs[row.pop("step") - 1].update(row)
        for our, their in zip(ours, theirs):
            self.assertEqual(our.keys(), their.keys())
            for name in our:
                self.assertAlmostEqual(our[name], their[name], msg=name)
        self.assertTrue((job.export(f"{ROOT.name}/merged") / "model.safetensors").is_file())
        self.assertTrue((job.export(f"{ROOT.name}/adapter", adapter=True) / "adapter_config.json").is_file())
        again = self.train(model=f"{ROOT.name}/merged", reward=correct, steps=0, heldout=ROWS).wait()
        self.assertEqual((again.model, len(again.evaluations)), ("merged", 1))

    def test_async_agents_overlap_while_the_callers_loop_runs(self):
        arrived = []

        async def agent(episode):
            arrived.append(episode)
            while len(arrived) < 4:
                await asyncio.sleep(0.01)
            return bool(await asyncio.to_thread(episode.chat, episode.task["prompt"]))

        async def cell():
            return [step.reward for step in self.train(agent=agent)]

        self.assertEqual(asyncio.run(cell()), [1, 1])

    def test_a_failure_names_the_row_and_a_corrected_function_goes_on(self):
        job = self.train(reward=lambda **_: 1 / 0, tasks=ROWS[:1])
        with self.assertRaisesRegex(starling.EpisodeError, r"(?s)task row-000000 .*lambda raised ZeroDivisionError.*31\+27") as caught:
            job.wait()
        self.assertIsInstance(caught.exception.__cause__, ZeroDivisionError)
        for solver, cause in [
            ({"reward": lambda **_: [1, 2, 3]}, r"for each of 2 completions, got \[1, 2, 3\]"),
            ({"reward": lambda **_: 1.0}, r"for each of 2 completions, got 1.0"),
            ({"agent": lambda episode: episode.task["absent"]}, "the agent raised KeyError: 'absent'"),
            ({"agent": lambda episode: None}, "expected a finite reward.* got None"),
        ]:
            with self.assertRaisesRegex(starling.EpisodeError, f"task row-000000 .*{cause}"):
                starling.attach(job, concurrency=1, change_functions=True, **solver).wait()
        self.assertEqual([step.number for step in starling.attach(job.name, reward=correct, change_functions=True, **NODE)], [1, 2])

    def test_a_row_that_no_function_scores_does_not_hold_up_the_job(self):
        def partly(answer, **kwargs):
            return [None if expected == ROWS[0]["answer"] else 1 for expected in answer]

        job = self.train(reward=partly, tasks=ROWS[:3], heldout=ROWS[:3], evaluate={"at_end": True, "samples": 3})
        self.assertAlmostEqual(job.wait().evaluations[0].metrics["heldout_metrics/tasks/unscored"], 1 / 3)

    def test_an_episode_whose_environment_is_unavailable_is_retried(self):
        outages = iter([True, True])

        def agent(episode):
            if next(outages, False):
                raise starling.Unavailable("no database")
            return bool(episode.chat(episode.task["prompt"]))

        self.assertEqual([step.reward for step in self.train(agent=agent, steps=1)], [1])

    def test_the_episodes_of_a_killed_script_are_run_again_at_once(self):
        job = self.train(reward=correct)
        agent = "agent=lambda _: os.kill(os.getpid(), 9), change_functions=True"
        code = f"import os, starling; starling.attach({job.id!r}, {agent}, **{NODE}).wait()"
        self.assertEqual(subprocess.run([sys.executable, "-c", code], cwd=PACKAGE).returncode, -signal.SIGKILL)
        self.assertEqual([step.number for step in job], [1, 2])

    def test_a_script_that_dies_as_it_gets_a_lease_holds_up_no_step(self):
        job = self.train(reward=correct)
        code = f"""
import os, starling, starling._node
request = starling._node.Node.request
def die_at_a_lease(*arguments, **keys):
    answer = request(*arguments, **keys)
    return os.kill(os.getpid(), 9) if "api_key" in answer else answer
starling._node.Node.request = die_at_a_lease
starling.attach({job.id!r}, reward=print, change_functions=True, **{NODE}).wait()
"""
        self.assertEqual(subprocess.run([sys.executable, "-c", code], cwd=PACKAGE).returncode, -signal.SIGKILL)
        self.assertEqual([step.number for step in job], [1, 2])

    def test_bad_arguments_name_their_field(self):
        for keys, message in [
            ({"tasks": [ROWS[0], {"question": "?"}]}, "row 1: expected a column `prompt`"),
            ({"tasks": [{"prompt": "a", "when": object()}]}, "^tasks, row 0, column 'when': expected .* JSON can hold, got object"),
            ({"tasks": {"train": ROWS}}, "expected rows, such as one split"),
            ({"trainer": {"betas": {1, 2}}}, "trainer.betas: expected a number"),
            ({"group_sise": 4}, "^group_sise: unknown field"),
            ({"trainer": {"betas": [0.9, 0.9], "lora": {"rank": "{"}}}, '^trainer.lora.rank: invalid type: string "{"'),
            ({"group_size": 1}, "^[^/]*`group_size`[^/]*$"),
            ({"heldout": [{"id": 1, **row} for row in ROWS]}, "^heldout: [^/]*row 1[^/]*$"),
            ({"model": "absent"}, "absent"),
            ({"agent": print}, "got both"),
        ]:
            with self.subTest(keys), self.assertRaisesRegex((starling.Error, TypeError, ValueError), message):
                self.train(reward=correct, **keys)

    def test_an_error_has_its_field_and_its_row_as_attributes(self):
        twice = [{"id": number, **ROWS[0]} for number in (7, 8, 7)]
        for keys, field, row, message in [
            ({"trainer": {"lora": {"rank": "8"}}}, "trainer.lora.rank", None, "expected u32$"),
            ({"trainer": {"max_grad_norm": float("inf")}}, "trainer.max_grad_norm", None, "expected a finite number, got inf$"),
            ({"group_size": 1}, "group_size", None, "got 1$"),
            ({"heldout": twice}, "heldout", 2, '^heldout: row 2: expected a unique id, got "7" again, as in row 0$'),
            ({"tasks": [starling.TaskSet("a", ROWS), starling.TaskSet("b", [ROWS[0], *twice])]}, "b.train", 1, "^b.train: row 1: field"),
            ({"tasks": []}, "tasks", None, "^tasks: [^/]*$"),
            ({"tasks": "./line 3.jsonl"}, "tasks[0].train", None, "/line 3.jsonl: "),
            ({"name": "\x1b[2J", "\x1b[2J": 1}, "\x1b[2J", None, r"^\?\[2J: unknown field `\?"),
        ]:
            with self.subTest(keys):
                with self.assertRaisesRegex(starling.Error, message) as caught:
                    self.train(reward=correct, **keys)
                self.assertEqual((caught.exception.field, caught.exception.row), (field, row))
        self.assertRaisesRegex(starling.Error, "^invalid value", starling.copy_model, "a b", "c", **NODE)

    def test_the_typed_settings_are_those_that_the_node_accepts(self):
        def accepted(keys):
            """The keys or values that the node lists when it meets one that it does not know."""
            with self.assertRaises(starling.Error) as caught:
                starling.preview(**{"model": "starling-byte", "tasks": ROWS, **NODE, **keys})
            return set(re.findall("`([^`]+)`", str(caught.exception).partition("expected")[2]))

        def compare(annotation, keys_with, named_arguments=()):
            options = typing.get_args(annotation) if typing.get_origin(annotation) is typing.Union else [annotation]
            words = {word for option in options if typing.get_origin(option) is typing.Literal for word in typing.get_args(option)}
            tables = [option for option in options if hasattr(option, "__total__")]
            if words:
                # A value with parameters is a table whose only key is its name.
                with_parameters = {key for table in tables if table is not settings.AlgorithmSettings for key in table.__annotations__}
                self.assertEqual(accepted(keys_with("unknown")), words | with_parameters, keys_with("unknown"))
            for table in tables:
                hints = typing.get_type_hints(table)
                self.assertEqual(accepted(keys_with({"unknown": 1})) - words, {*hints, *named_arguments}, table)
                for key, hint in hints.items():
                    compare(hint, lambda value, key=key: keys_with({key: value}))

        compare(settings.JobSettings, dict, ["model", "steps", "tasks", "transcripts", "teacher", "script"])
        compare(settings.ModelSettings, lambda table: {"model": {"name": "starling-byte", **table}, "name": "a"})
        compare(settings.RoleSettings, lambda table: {"roles": {"user": table}})
        compare(settings.JudgeSettings, lambda table: {"judges": [table]})
        compare(settings.SourceSettings, lambda table: {"tasks": {"url": "unused", **table}})
        compare(settings.TaskSetSettings, lambda table: {"tasks": [starling.TaskSet("a", ROWS, **table)]}, ["name", "train", "heldout"])


class Processes(unittest.TestCase):
    def start(self, call):
        """Runs a script until its second step, and returns it with its node's process group."""
        node = {**NODE, "data": f"{ROOT.name}/own"}
        keys = {"reward": "lambda completions, **_: [1] * len(completions)", **{key: repr(value) for key, value in node.items()}}
        code = f"""
import signal, starling
signal.signal(signal.SIGINT, signal.default_int_handler)
for step in starling.{call}, {", ".join(f"{key}={value}" for key, value in keys.items())}):
    print(step.number, flush=True)
"""
        environment = {**os.environ, "PYTHONPATH": str(PACKAGE)}
        script = subprocess.Popen([sys.executable, "-c", code], env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self.addCleanup(script.kill)
        self.assertEqual([script.stdout.readline(), script.stdout.readline()], ["1\n", "2\n"])
        return script, json.loads(pathlib.Path(node["data"], "node.json").read_text())["pid"]

    def assert_ends(self, group):
        deadline = time.monotonic() + LIMIT_S
        while members := [stat for stat in process_stats() if int(stat[2]) == group and stat[0] != "Z"]:
            self.assertLess(time.monotonic(), deadline, members)
            time.sleep(0.05)

    def test_a_job_outlives_its_script_and_no_process_does(self):
        script, node = self.start(f"train(model='starling-byte', name='long', tasks={ROWS}, **{ {**SMALL, 'steps': 10000} }")
        script.kill()
        steps = 2 + len(script.communicate()[0].split())
        self.assert_ends(node)

        script, node = self.start("attach('long'")
        while int(script.stdout.readline()) < steps + 2:
            pass
        script.send_signal(signal.SIGINT)
        self.assertRegex(script.communicate(timeout=LIMIT_S)[1], r"(?s)Go on with starling.attach\('\w{8}', data=.*KeyboardInterrupt")
        self.assert_ends(node)

    def test_a_forked_pool_holds_no_lock(self):
        code = f"""
import multiprocessing
from starling._locks import lock
with open('{ROOT.name}/lock', 'w') as file:
    lock(file)
    pool = multiprocessing.get_context('fork').Pool(1)
    pool.apply(int)
with pool:
    lock(open(file.name))
"""
        subprocess.run([sys.executable, "-c", code], cwd=PACKAGE, check=True)

    def test_the_module_runs_the_program(self):
        self.assertRegex(subprocess.check_output([sys.executable, "-m", "starling", "--version"], cwd=PACKAGE), rb"^starling \d")

    def test_an_agent_does_not_import_the_training_side(self):
        code = "import starling, sys; starling.run, starling.Episode; assert 'asyncio' not in sys.modules"
        subprocess.run([sys.executable, "-c", code], cwd=PACKAGE, check=True)


def process_stats():
    """The state, the parent, the process group and more of each process."""
    for file in pathlib.Path("/proc").glob("[0-9]*/stat"):
        try:
            yield file.read_text().rsplit(")", 1)[1].split()
        except OSError:
            continue


class JobFile(unittest.TestCase):
    def test_paths_become_absolute_and_name_the_model(self):
        for model, name in [("./absent/my model.gguf", "my-model"), ({"name": "mine", "path": "./absent/my model.gguf"}, "mine")]:
            with self.subTest(model), tempfile.TemporaryDirectory() as folder:
                files = _job_file.JobFiles(pathlib.Path(folder))
                tasks = files.task_tables([starling.TaskSet("t", "tasks.csv")], None, True)
                files.write({"model": _job_file.model_table(model), "tasks": tasks})
                job = json.loads(files.job.read_text())
                self.assertEqual(job["model"], {"name": name, "path": os.path.abspath("absent/my model.gguf")})
                self.assertEqual(job["tasks"], [{"name": "t", "train": os.path.abspath("tasks.csv")}])

    def test_a_hub_name_is_also_the_name_in_the_mesh(self):
        self.assertEqual(_job_file.model_table("org/Model-1.5B@v2"), {"name": "org/Model-1.5B", "path": "hf://org/Model-1.5B@v2"})

    def test_an_existing_path_is_no_hub_name(self):
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(PACKAGE.parent)
        self.assertEqual(_job_file.model_table("python/starling")["path"], os.path.abspath("python/starling"))


if __name__ == "__main__":
    unittest.main()
