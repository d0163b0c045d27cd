"""What reward functions get, what their results become, and what a script is told. `starling` must be in PATH."""

import concurrent.futures
import datetime
import math
import threading
import time
import unittest

from harness import quick, starling
from small_jobs import EMBEDDED, ROWS, Case, command, correct


def trained(job):
    """The rollouts that trained, each with its advantage."""
    listed = command("rollout", "list", job.id, "--limit", 1000)["rollouts"]
    shown = [command("rollout", "show", entry["id"]) for entry in listed if entry["consumed_by"] is not None]
    return [(it["rollout"], it["trained"]["advantages"][0]) for it in shown]


def of_training(step):
    return {tag: value for tag, value in step.metrics.items() if not tag.startswith("heldout")}


@quick
class Groups(Case):
    def test_each_call_gets_one_whole_group_with_several_scripts_and_one_slot(self):
        calls = []

        def script(number):
            def ranks(id, **kwargs):
                calls.append((number, len(id), len(set(id))))
                time.sleep(0.1)
                return [-1, -2, None]

            return [step.reward for step in starling.attach(job, reward=ranks, concurrency=1, change_functions=True)]

        job = self.train(tasks=ROWS, reward=correct, group_size=3, groups_per_step=4, steps=3)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            self.assertEqual(list(pool.map(script, (1, 2))), [[-1.5] * 3] * 2)
        self.assertEqual(set(calls), {(1, 3, 1), (2, 3, 1)})
        # TRL 1.20 gives the same.
        advantages = {(None if rollout["unscored"] else rollout["reward"], round(advantage, 6)) for rollout, advantage in trained(job)}
        self.assertEqual(advantages, {(-1, 0.707007), (-2, -0.707007), (None, 0)})

    def test_a_function_that_fails_on_its_first_group_is_not_called_with_single_completions(self):
        job = self.train(tasks=ROWS, reward=lambda **_: [1])
        self.addCleanup(job.stop)
        self.assertRaisesRegex(starling.EpisodeError, r"for each of 2 completions, got \[1\]", job.wait)

    def test_a_function_does_not_see_what_another_did_to_its_arguments(self):
        def pops(completions, **kwargs):
            return [bool(completions.pop().pop()) for _ in range(len(completions))]

        def size(completions, **kwargs):
            return [len(completions) * len(completion) for completion in completions]

        (step,) = self.train(tasks=ROWS, reward=[pops, size], group_size=4)
        self.assertEqual(step.reward, 5)
        self.assert_told("(?s)step 1: 2 of 2 groups had equal rewards: nothing trained.*step 1/1, reward 5.000")


@quick
class Values(Case):
    def test_every_logged_value_counts_or_is_named(self):
        def first(completions, log_metric, **_):
            for value in (10, 20, 60):
                log_metric("own", value)
            log_metric("shared", 1)
            log_metric("shared", 2)
            log_metric("second", 5)
            return [0] * len(completions)

        def second(completions, log_metric, **_):
            log_metric(name="shared", value=9)
            log_metric("own", math.nan)
            return [1] * len(completions)

        job = self.train(tasks=ROWS, heldout=ROWS[:1], reward=[first, second], evaluate={"at_end": True, "samples": 2})
        (step,) = job
        (evaluation,) = job.evaluations
        for name, mean in {"own": 30, "shared": 4, "second": 1}.items():
            for metrics in (of_training(step), evaluation.metrics):
                self.assertEqual([value for tag, value in metrics.items() if name in tag.split("/")], [mean], name)
        self.assert_told("the values of `second` are left out")
        self.assert_told("the values of `own` that are not finite")

    def test_a_logged_metric_is_the_mean_of_all_values_whichever_group_logged_them(self):
        def reward(values, log_metric, **_):
            for value in values[0]:
                log_metric("own", value)
            return [0] * len(values)

        rows = [{"prompt": "1", "values": values} for values in ([8], [0] * 7)]
        job = self.train(tasks=rows, heldout=rows, reward=reward, evaluate={"at_end": True, "samples": 6}, group_size=3)
        for metrics in (*map(of_training, job), *(evaluation.metrics for evaluation in job.evaluations)):
            (mean,) = (value for tag, value in metrics.items() if "own" in tag.split("/"))
            self.assertAlmostEqual(mean, 1, places=5)

    def test_a_sorted_held_out_set_is_sampled_alike_in_every_evaluation(self):
        rows = [{"prompt": "1", "is_negative": number < 300} for number in range(600)]
        job = self.train(tasks=rows, heldout=rows, reward=lambda is_negative, **_: is_negative, sampling={"max_tokens": 1})
        before, after = job.wait().evaluations
        self.assertEqual(before.reward, after.reward)
        self.assertAlmostEqual(before.reward, 0.5, delta=before.metrics["heldout_ci95/tasks"])

    def test_a_completion_is_the_text_of_its_sampled_ids(self):
        def record(completions, completion_ids, **kwargs):
            seen.extend(zip(completions, completion_ids))
            return [0] * len(completions)

        written, seen = "<think></think>\n7", []
        model = self.publish(**{"chat_template.jinja": b"{# <think> #}" + EMBEDDED["chat_template.jinja"]})
        prompt = "<|user|>11+17<|end|><|assistant|>"
        transcripts = {"train": [{"prompt": prompt, "completion": written}], "steps": 60, "batch_size": 1}
        keys = {"reward": record, "sampling": {"max_tokens": 30, "temperature": 0}, "staleness_max": 0}
        self.train(model=model, transcripts=transcripts, tasks=[ROWS[0], {"prompt": prompt}], **keys).wait()
        ids = [*written.encode(), 257]
        self.assertCountEqual(seen, [(written, ids), ([{"role": "assistant", "content": written}], ids)] * 2)

    def test_values_keep_their_digits_and_unusual_ones_refuse_no_set(self):
        def checked(answer, when, gap, **kwargs):
            return [row == ([3**50, 10**400], "2024-02-29T00:00:00", None) for row in zip(answer, when, gap)]

        prompt = [{"role": "user", "content": "1", "thinking": None, "tool_calls": None}]
        row = {"prompt": prompt, "answer": [3**50, 10**400], "when": datetime.datetime(2024, 2, 29), "gap": math.nan}
        self.assertEqual([step.reward for step in self.train(tasks=[row], reward=checked)], [1])
        self.assert_told("tasks, row 0, column 'gap': nan becomes None")

    def test_a_prompt_beyond_the_context_holds_up_neither_training_nor_evaluation(self):
        rows = [*ROWS[:3], {"id": "long", "prompt": [{"role": "user", "content": "1" * 600}]}]
        rows = [{"id": str(number), **row} for number, row in enumerate(rows)]
        for solver, notice in [
            ({"reward": lambda id, **_: [-1] * len(id)}, "(?s)first long with 603 tokens.*task long of the set tasks is skipped"),
            ({"agent": lambda episode: -bool(episode.chat(episode.task["prompt"]))}, "task long of the set tasks is not scored"),
        ]:
            job = self.train(tasks=rows, heldout=rows, steps=3, groups_per_step=4, evaluate={"at_end": True, "samples": 4}, **solver)
            self.assertEqual([step.reward for step in job] + [job.evaluations[0].reward], [-1] * 4)
            self.assert_told(notice)


@quick
class LongEpisodes(Case):
    def test_long_episodes_train_as_often_as_they_begin(self):
        def agent(episode):
            episode.chat(episode.task["prompt"])
            is_long = episode.seed % 8 == 0
            begun[episode.seed] = is_long
            time.sleep(2 * is_long)
            return int(is_long)

        begun = {}
        rewards = [step.reward for step in self.train(tasks=ROWS, agent=agent, steps=6, groups_per_step=8, group_size=4, concurrency=32)]
        self.assertEqual((len(begun), sum(begun.values())), (192, round(32 * sum(rewards))))

    def test_the_job_goes_on_without_an_agent_that_never_returns(self):
        def agent(episode):
            if tasks.setdefault("first", episode.task["id"]) == episode.task["id"]:
                over.wait()
            return len(episode.chat(episode.task["prompt"]))

        tasks, over = {}, threading.Event()
        self.addCleanup(over.set)
        for step in self.train(tasks=ROWS, agent=agent, steps=3, straggler_timeout_s=1, concurrency=16):
            if step.number == 3:
                over.set()
        self.assertTrue(over.is_set())


@quick
class Waits(Case):
    def test_a_wait_reaches_a_script_whose_loop_gets_no_step(self):
        def resume_once_told():
            deadline = time.monotonic() + 60
            while not all(part in self.told.getvalue() for part in parts) and time.monotonic() < deadline:
                time.sleep(0.1)
            command("node", "resume")

        parts = ["`starling node resume` ends the pause", "step 0/1;"]
        job = self.train(tasks=ROWS, reward=correct)
        command("node", "pause")
        with concurrent.futures.ThreadPoolExecutor() as pool:
            pool.submit(resume_once_told)
            self.assertEqual(len(list(job)), 1)
        for part in parts:
            self.assert_told(part)


if __name__ == "__main__":
    unittest.main()
