"""`tools`, `environment_factory` and the export of episodes, with a scripted model. `starling` must be in PATH."""

import asyncio
import gc
import itertools
import json
import subprocess
import sys
import threading
import time
import unittest
import weakref

from harness import _node, quick, starling, until
from scripted_tools import QUESTION, SCRIPTS, TEMPLATE, Counter, call, lengths, multiply, steered, write_model
from small_jobs import NODE, ROWS, Case, command, correct

TASKS = [{"prompt": QUESTION, "target": 3}]


def tool(name, function):
    return starling.Tool(function, {"name": name})


class Scripted(Case):
    def submit(self, completions, **keys):
        def reward(completions, **others):
            self.messages = completions[0]
            self.arguments = others
            return list(range(len(completions)))

        model = self.out if self.out.exists() else write_model(self.out, completions)
        return self.train(**{"model": model, "tasks": TASKS, "reward": reward, "groups_per_step": 1, **keys})

    def step(self, completions, **keys):
        with steered():
            self.job = self.submit(completions, **keys)
            return list(self.job)[-1]

    def results(self):
        return [message["content"] for message in self.messages if message["role"] == "tool"]


@quick
class Tools(Scripted):
    def test_mistakes_become_results_and_are_counted_for_each_tool(self):
        keys, completions = SCRIPTS["functions"]
        step = self.step(completions, **keys)
        self.assertEqual(self.results()[:3], ["6", "{'ab': 2}", "{'error': 'Tool divide not found.'}"])
        self.assertIn("unexpected keyword argument 'c'", self.results()[3])
        self.assertEqual(self.messages[-1], {"role": "assistant", "content": "Six!"})
        counts = {"calls": 4, "failures": 2, "unknown": 1, "multiply/calls": 2, "multiply/failures": 1, "lengths/failures": 0}
        self.assertEqual({name: step.metrics[f"metrics/tools/{name}"] for name in counts}, counts)
        self.assertEqual(step.metrics["metrics/tools/unparsed"], 0)
        self.assert_told("a call of the tool `multiply` failed, .* TypeError")

    def test_environments_are_reset_reused_and_chosen_by_their_column(self):
        def factory():
            made.append(Counter())
            return made[-1]

        made = []
        tasks = [{"target": 3, "environment": "count"}]
        step = self.step(SCRIPTS["environment"][1], environment_factory={"count": factory}, tasks=tasks, steps=3, staleness_max=0)
        self.assertEqual((step.reward, step.metrics["metrics/Counter"], len(made)), (1.5, 1, 2))
        self.assertCountEqual(self.arguments["environments"], made)
        self.assertEqual(self.arguments["prompts"][0], [{"role": "user", "content": " Count to 3."}])
        with self.assertRaisesRegex(starling.EpisodeError, r"`environment` with one of \['other'\], got 'count'"):
            self.step([], environment_factory={"other": Counter}, tasks=tasks)

    def test_environments_number_at_most_the_concurrency_or_one_group(self):
        class Session(Counter):
            def __init__(self):
                made.append(weakref.ref(self))

        def are_all_deleted():
            gc.collect()
            return not any(reference() for reference in made)

        keys = {"environment_factory": Session, "reward": None, "groups_per_step": 4, "heldout": TASKS}
        for concurrency, group_size in [(4, 2), (3, 2), (1, 3)]:
            with self.subTest(concurrency=concurrency, group_size=group_size):
                made = []
                sizes = {"concurrency": concurrency, "group_size": group_size, "evaluate": {"at_end": True, "samples": 7}}
                step = self.step(SCRIPTS["environment"][1], **keys, **sizes)
                self.assertEqual((step.reward, self.job.evaluations[0].reward), (1, 1))
                self.assertLessEqual(len(made), max(concurrency, group_size))
                until(are_all_deleted)

    def test_only_an_environment_that_has_failed_is_replaced(self):
        class Session(Counter):
            def __init__(self):
                made.append(self)

            def reset(self, target, text="", **row):
                if next(resets) == 0:
                    raise starling.Unavailable("the connection broke")
                return super().reset(target) + text

        made, resets = [], itertools.count()
        tasks = [*TASKS, {"target": 3, "text": "x" * 3000}]
        self.step(SCRIPTS["environment"][1], environment_factory=Session, tasks=tasks, concurrency=2, groups_per_step=4, reward=None)
        self.assert_told("is skipped")
        self.assertEqual(len(made), 3)

    def test_an_environment_needs_neither_tasks_nor_a_reward_function(self):
        class Own(Counter):
            async def reset(self, prompt):
                return super().reset(3)

        job = self.submit(SCRIPTS["environment"][1], environment_factory=Own, tasks=None, reward=None)
        with steered():
            self.assertEqual([step.reward for step in starling.attach(job, environment_factory=Own)], [1])

    def test_a_preview_has_the_text_of_reset_in_the_rows_that_it_shows(self):
        class Later(Counter):
            async def reset(self, target, id):
                return f"Later, count to {target}."

        model = write_model(self.out, SCRIPTS["environment"][1])
        rows = [{"target": 3, "environment": "now"}, {"target": 4, "environment": "later"}, {"environment": "not shown"}]
        shown = starling.preview(model=model, tasks=rows, environment_factory={"now": Counter, "later": Later}, rows=2, **NODE)
        self.assertRegex(shown.text, r"(?s)3 rows.* Count to 3\..*Later, count to 4\..*tools of all environments.*only for the rows")
        file = self.out / "rows.jsonl"
        file.write_text('{"target": 3}')
        self.assertIn("`reset` was not called", starling.preview(model=model, tasks=file, environment_factory=Counter, **NODE).text)

    def test_a_preview_names_a_reset_that_fails_and_still_shows_the_rows(self):
        class Down(Counter):
            def reset(self, **row):
                raise ConnectionError("no container")

        shown = starling.preview(model=write_model(self.out, ["a"]), tasks=TASKS, environment_factory=Down, **NODE)
        self.assertRegex(shown.text, r"(?s)Adds to the counter.*failed with ConnectionError: no container$")

    def test_a_study_and_a_preview_take_tools(self):
        keys = {"model": write_model(self.out, SCRIPTS["environment"][1]), "tasks": TASKS, "environment_factory": Counter, **NODE}
        self.assertRegex(starling.preview(tools=[lengths], **keys).text, "Counts letters.*Adds to the counter")
        sets = {"heldout": [{"target": 3}], "test": [{"target": 4}], "evaluate": {"samples": 2}}
        with steered():
            study = starling.study(self.out / "study", steps=1, group_size=2, groups_per_step=1, budget=999, **sets, **keys)
            self.assertEqual(study.trial({}, "the baseline").score, 1)

    def test_odd_results_and_hanging_tools_cost_only_their_call(self):
        release = threading.Event()
        self.addCleanup(release.set)
        functions = {
            "huge": lambda: "x" * 5_000_000,
            "odd": lambda: [{1}, b"\xff"],
            "surrogate": lambda: "\udc80",
            "exits": sys.exit,
            "hangs": release.wait,
            "sleeps": lambda: asyncio.sleep(999),
        }
        completions = ["".join(map(call, functions)), '<tool_call>{"name": "odd", "arguments": {"a": 1,,}}</tool_call>', "Over!"]
        step = self.step(completions, tools=[tool(*pair) for pair in functions.items()], tool_timeout=2)
        expected = ["got 5000000", r"[{1}, b'\xff']", r"\udc80", "error", "within 2 seconds", "within 2 seconds", "as a JSON object"]
        self.assertEqual([part in result for part, result in zip(expected, self.results())], [True] * 7, self.results())
        self.assertEqual(step.ends, {"done": 2})

    def test_limits_end_the_loop_and_a_truncated_call_never_runs(self):
        def read(length):
            ran.append(length)
            return "x" * length

        completions = [call("read", length=1), call("read", length=5000), "Over!"]
        for keys, end, lengths_read, results in [
            ({"sampling": {"max_tokens": 1}}, "truncated", set(), 0),
            ({"max_tool_calling_iterations": 1}, "max_turns", {1}, 1),
            ({"episode": {"max_turns": 1}}, "max_turns", {1}, 1),
            ({}, "context", {1, 5000}, 1),
        ]:
            with self.subTest(keys):
                ran = []
                step = self.step(completions, tools=[tool("read", read)], **keys)
                self.assertEqual((step.ends, step.reward, set(ran), len(self.results())), ({end: 2}, 0.5, lengths_read, results))

    def test_a_completion_that_is_cut_off_ends_the_episode_under_its_limit(self):
        def agent(episode):
            run = episode.use_tools(episode.task["prompt"], tools)
            return starling.Result(episode.seed % 97 if (run.end, run.answer) == ("truncated", "") else "no cut", run.metrics, run.end)

        def self_reporting(episode):
            episode.chat(QUESTION)
            return starling.Result(0, end="truncated")

        tools = [tool("read", str)]
        completions = [call("read"), "Over!"]
        with steered() as prompts:
            self.submit(completions, tools=tools).wait()
        # The context has room for the first of a completion's two tokens.
        filling = [{"prompt": [{"role": "user", "content": "Go." + "x" * (2047 - min(map(len, prompts)))}]}]
        for end, tasks, limits in [("max_tokens", TASKS, {"max_tokens": 3}), ("context", filling, {})]:
            for loop in ({"tools": tools}, {"agent": agent, "reward": None}):
                with self.subTest(end=end, loop=list(loop)):
                    step = self.step(completions, tasks=tasks, episode={**limits, "mask": [end]}, **loop)
                    self.assertEqual((step.ends, step.metrics["train/trained_tokens"]), ({end: 2}, 0))
        self.assertEqual(self.step(completions, agent=self_reporting, reward=None).ends, {"truncated": 2})

    def test_an_agent_runs_the_same_loop(self):
        def agent(episode):
            run = episode.use_tools(QUESTION, keys["tools"])
            return starling.Result(run.answer == "Fetched!" and run.messages[2]["content"] == "Welcome.", run.metrics, run.end)

        keys, completions = SCRIPTS["async"]
        step = self.step(completions, agent=agent, reward=None)
        self.assertEqual((step.reward, step.metrics["metrics/tools/fetch/failures"]), (1, 1))

    def test_faulty_tools_are_refused_by_name_before_the_job_starts(self):
        def silent(a: int):
            pass

        def untyped(a):
            """Does it."""

        def undescribed(a: int):
            """Does it."""

        for keys, message in [
            ({"tools": [silent]}, "the tool silent: expected a docstring"),
            ({"tools": [untyped]}, "the tool untyped: parameter `a`: expected a type hint"),
            ({"tools": [undescribed]}, "the tool undescribed: parameter `a`: expected a line"),
            ({"tools": multiply}, "tools: expected a list"),
            ({"tools": [multiply, multiply]}, "got multiply twice"),
            ({"tools": [multiply], "tool_timeout": 0}, "tool_timeout: expected a positive"),
            ({"environment_factory": dict}, "expected a method `reset` in dict"),
        ]:
            with self.subTest(message), self.assertRaisesRegex((TypeError, ValueError), message):
                self.train(model="/no/such/model", tasks=TASKS, reward=correct, **keys)

    def test_calls_that_cannot_be_parsed_refuse_tools_and_warn_only_an_agent(self):
        model = write_model(self.out, [], TEMPLATE.replace("tool_call>", "invoke>"))
        for keys in ({"tools": [multiply]}, {"environment_factory": Counter}):
            with self.subTest(keys), self.assertRaisesRegex(starling.Error, "tool calls can be parsed.*<invoke>"):
                self.train(model=model, tasks=TASKS, reward=correct, **keys)
        self.train(model=model, tasks=TASKS, reward=correct).stop()
        self.assertNotIn("cannot be parsed", self.told.getvalue())
        self.train(model=model, tasks=TASKS, agent=print).stop()
        self.assert_told("model: its tool calls cannot be parsed, .*<invoke>")


@quick
class Export(Scripted):
    def test_the_best_episodes_are_transcripts_with_the_text_that_the_model_saw(self):
        keys, completions = SCRIPTS["environment"]
        self.step(completions, steps=2, heldout=TASKS, evaluate={"at_end": True, "samples": 1}, **keys)
        file = self.out / "best.jsonl"
        summary = command("rollout", "export", self.job.id, "--min-reward", 2, "--out", file)
        self.assertEqual([summary[key] for key in ("episodes", "below_min_reward", "evaluations_left_out", "deleted")], [2, 2, 1, 0])
        rows = [json.loads(line) for line in file.read_text().splitlines()]
        self.assertEqual([(row["step"], row["reward"], row["end"]) for row in rows], [(1, 2, "done"), (2, 2, "done")])
        self.assertEqual((summary["rows_with_other_tokens"], rows[0]["same_tokens"]), ({}, True))
        self.assertEqual([message["role"] for message in rows[0]["messages"][:3]], ["user", "assistant", "tool"])
        (spans,) = starling.preview(model=self.job.model, transcripts=file, **NODE).sets[0]["first_rows"][0]["sequences"]
        (timeline,) = command("rollout", "show", rows[0]["rollout"])["rollout"]["timelines"]
        marked = [(token, span["trained"]) for span in spans for token in span["tokens"]]
        self.assertEqual(marked, list(zip(timeline["tokens"], timeline["loss_mask"])))
        with self.assertRaisesRegex(starling.Error, "expected a new file"):
            command("rollout", "export", self.job.id, "--out", file)

    def test_episodes_come_from_all_nodes_and_missing_ones_are_counted(self):
        first = _node.Node(self.out / "first", NODE["node_options"])
        others = []
        for name in ("second", "third"):
            join = ["join", first.command("ticket")["ticket"], "--role", "server", "--http", "127.0.0.1:0", *NODE["node_options"]]
            others.append(subprocess.Popen([_node.program(), "--data", self.out / name, *join], stderr=subprocess.DEVNULL))
            self.addCleanup(others[-1].wait)
            self.addCleanup(others[-1].kill)
        while len(first.command("status")["members"]) < 3:
            time.sleep(0.2)
        job = self.train(tasks=ROWS, reward=correct, steps=2, groups_per_step=20, data=first.data).wait()
        whole = first.command("rollout", "export", job.id, "--out", str(self.out / "whole.jsonl"))
        rows = [json.loads(line) for line in (self.out / "whole.jsonl").read_text().splitlines()]
        self.assertEqual((len({row["id"] for row in rows if row["step"]}), whole["deleted"]), (80, 0))
        self.assertEqual(len({row["group"] for row in rows if row["step"]}), 40)
        for other in others:
            other.kill()
        local = sum(it["consumed_by"] is not None for it in first.command("rollout", "list", job.id, "--limit", "999")["rollouts"])
        self.assertLess(local, 80)
        self.assertEqual(first.command("rollout", "export", job.id, "--out", str(self.out / "part.jsonl"))["deleted"], 80 - local)


if __name__ == "__main__":
    unittest.main()
