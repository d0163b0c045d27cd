"""Environments, and episodes that reach a limit or fail. `starling` must be in PATH.

The embedded model is scripted by grammars with one answer and by logit biases.
"""

import collections
import itertools
import json
import os
import shlex
import subprocess
import sys
import threading
import unittest
from unittest import mock

from harness import REPOSITORY, starling
from scores import trained
from small_jobs import NODE, ROWS, SMALL, Case, command
from starling import _episodes, _study, _study_jobs, _study_report

END_TOKEN = 257
OVERLONG = [{"role": "user", "content": "1" * 600}]
ROOMY = {"max_tokens": 24}


def finish(episode):
    return episode.chat(episode.task["prompt"], logit_bias={END_TOKEN: 100})


def ramble(episode):
    return episode.chat(episode.task["prompt"], logit_bias={ord("1"): 100})


def alternation():
    """Returns a function that is true for every second episode of a group."""
    counters = {}
    return lambda episode: next(counters.setdefault(episode.environment_seed, itertools.count())) % 2 == 1


class Stairs:
    """Turn n allows only the action n, and earns n."""

    system_prompt = "climb"
    action_key = "to"

    def reset(self, *, seed, options):
        self.task = options
        self.actions = ["1"]
        return "at 0", {}

    def step(self, action):
        height = int(action)
        self.actions = [str(height + 1)]
        observation = self.task.get("observation", f"at {height}")
        return observation, height, height == self.task.get("top"), height == self.task.get("limit"), {"metrics": {"height": height}}


class Environments(Case):
    def test_each_turn_has_its_actions_and_its_reward_in_one_conversation(self):
        class Closing(Stairs):
            def close(self):
                closed.append(self.actions)

        closed = []
        job = self.train(tasks=[{"top": 3}], environment=Stairs, sampling=ROOMY)
        (step,) = starling.attach(job, environment=Closing, change_functions=True)
        self.assertEqual((step.reward, step.ends, closed), (6, {"done": 4}, [["4"]] * 4))
        tags = ["turn_reward/1", "turn_reward/2", "turn_reward/3", "metrics/height", "train/timelines"]
        self.assertEqual([step.metrics[tag] for tag in tags], [1, 2, 3, 3, 4])
        shown = command("rollout", "show", command("rollout", "list", job.id)["rollouts"][0]["id"])
        self.assertRegex(json.dumps(shown), "climb.*at 0.*to.*at 1.*at 2")

    def test_turn_limits_keep_the_rewards_and_token_limits_give_the_limit_reward(self):
        for task, limits, sampling, reward, end in [
            ({"top": 9}, {"max_turns": 2}, ROOMY, 3, "max_turns"),
            ({"top": 2}, {"max_turns": 2}, ROOMY, 3, "done"),
            ({"limit": 2}, {}, ROOMY, 3, "max_turns"),
            ({"top": 9}, {"max_tokens": 16}, ROOMY, -7, "max_tokens"),
            ({"observation": "1" * 600}, {}, ROOMY, -7, "context"),
            ({"top": 9}, {}, {"max_tokens": 3}, -7, "max_tokens"),
        ]:
            with self.subTest(end=end, limits=limits):
                (step,) = self.train(tasks=[task], environment=Stairs, sampling=sampling, episode={**limits, "limit_reward": -7})
                self.assertEqual((step.reward, step.ends), (reward, {end: 4}))

    def test_a_model_learns_not_to_run_into_the_limit_after_a_rewarded_turn(self):
        def agent(episode):
            finish(episode)
            # With these biases the embedded model finds both tokens about equally likely.
            answer = episode.chat(episode.task["prompt"], max_tokens=1, logit_bias={END_TOKEN: 100, ord("1"): 94})
            return starling.Result(None, end="max_tokens") if answer.finish_reason == "length" else [2, -1]

        def share_cut_off(steps):
            return sum(step.ends.get("max_tokens", 0) for step in steps) / (16 * len(steps))

        keys = {"steps": 10, "groups_per_step": 2, "group_size": 8, "staleness_max": 0, "trainer": {"learning_rate": 1e-4}}
        steps = list(self.train(tasks=ROWS[:1], agent=agent, **keys))
        self.assertGreater(share_cut_off(steps[:1]), 0.25)
        self.assertLess(share_cut_off(steps[-2:]), 0.1)

    def test_a_seed_repeats_a_run(self):
        def run(name, seed):
            def reward(completions, **_):
                return [sum(completion[0]["content"].encode()) % 7 for completion in completions]

            keys = {"steps": 3, "groups_per_step": 3, "group_size": 4, "staleness_max": 0, "sampling": {"max_tokens": 5, "temperature": 2}}
            job = self.train(model={"name": name, "from": "embedded"}, tasks=ROWS, reward=reward, seed=seed, **keys)
            return [(step.reward, step.metrics["train/grad_norm"]) for step in job]

        first = run("first", 7)
        self.assertEqual(run("second", 7), first)
        self.assertNotEqual(run("third", 8), first)

    def test_a_group_shares_its_seed_and_evaluations_repeat_unseen_ones(self):
        class Sum:
            def reset(self, *, seed, options):
                seeds[options["part"]].append(seed)
                return "12+34", {}

            def step(self, action):
                return "", action.isdigit(), True, False, {}

        seeds = {"train": [], "heldout": []}
        sets = {"tasks": [{"part": "train"}], "heldout": [{"part": "heldout"}]}
        evaluate = {"at_start": True, "at_end": True, "samples": 3}
        job = self.train(environment=Sum, steps=2, group_size=3, evaluate=evaluate, sampling={"temperature": 0}, **sets)
        self.assertEqual([step.reward for step in job], [1, 1])
        self.assertEqual(list(collections.Counter(seeds["train"]).values()), [3] * 4)
        self.assertEqual(list(collections.Counter(seeds["heldout"]).values()), [2] * 3)
        self.assertLess(max(seeds["train"]), min(seeds["heldout"]))

    def test_a_job_whose_episodes_all_succeed_says_so_whatever_their_lengths(self):
        class Sparse(Stairs):
            def reset(self, *, seed, options):
                return super().reset(seed=seed, options={"top": next(heights)})

            def step(self, action):
                observation, _, terminated, truncated, info = super().step(action)
                return observation, terminated, terminated, truncated, info

        heights = itertools.count(1)
        (step,) = self.train(tasks=ROWS, environment=Sparse, sampling=ROOMY)
        self.assertEqual((step.reward, step.metrics["train/trained_tokens"]), (1, 0))
        self.assert_told("solves all of these tasks.*add harder tasks")

    def test_mistakes_name_the_method_or_the_argument(self):
        self.assertRaisesRegex(TypeError, "environment: expected a class", self.train, tasks=ROWS, environment=Stairs())
        self.assertRaisesRegex(TypeError, "`environment` or `agent`, got both", self.train, tasks=ROWS, environment=Stairs, agent=len)
        job = self.train(tasks=ROWS, environment=Stairs, sampling=ROOMY)
        self.addCleanup(job.stop)
        for members, message in [
            ({"reset": lambda self, **_: "at"}, r"reset: expected it to return \(observation, info\)"),
            ({"reset": lambda self, **_: (3, {})}, "observation: expected a text .* got 3"),
            ({"reset": lambda self, **_: ("at", {}), "actions": []}, r"actions: expected a list .* got \[\]"),
            ({"step": lambda self, _: ("at", 1, True, {})}, "step: expected it to return .*terminated, truncated"),
        ]:
            with self.assertRaisesRegex(starling.EpisodeError, message):
                starling.attach(job, environment=type("Faulty", (Stairs,), members), concurrency=1, change_functions=True).wait()


class Ends(Case):
    def test_an_overflow_lowers_the_score_and_trains(self):
        def agent(episode):
            answer = finish(episode)
            if is_second(episode) if episode.purpose == "train" else episode.task["answer"] == ROWS[0]["answer"]:
                episode.chat([*episode.task["prompt"], answer, *OVERLONG])
            return 1

        is_second = alternation()
        job = self.train(tasks=ROWS, heldout=ROWS[:2], agent=agent, evaluate={"at_end": True, "samples": 4}).wait()
        self.assertEqual([(it.reward, it.ends) for it in job.evaluations], [(0.5, {"done": 2, "context": 2})])
        self.assertEqual({(rollout["reward"], round(advantage, 2)) for rollout, advantage in trained(job)}, {(1, 0.71), (0, -0.71)})
        self.assert_told(r"(?s)the limit `context`.*reward 0.500 \(ends: 2 done, 2 context\)")

    def test_a_number_is_compared_with_a_list(self):
        def agent(episode):
            finish(episode)
            if is_second(episode):
                return -1.0
            finish(episode)
            return [0, 1]

        is_second = alternation()
        job = self.train(tasks=ROWS, agent=agent).wait()
        self.assertEqual({(len(rollout["turns"]), round(advantage, 2)) for rollout, advantage in trained(job)}, {(2, 0.71), (1, -0.71)})

    def test_truncation_is_counted_by_episode(self):
        def agent(episode):
            for _ in range(11):
                finish(episode)
            ramble(episode)
            return 1

        (step,) = self.train(tasks=ROWS, agent=agent)
        self.assertEqual((step.reward, step.ends), (1, {"truncated": 4}))
        self.assert_told("100% of the episodes had a truncated completion")

    def test_a_masked_episode_counts_in_the_mean_and_does_not_train(self):
        def agent(episode):
            if is_second(episode):
                ramble(episode)
                return starling.Result(0, mask=not ends)
            finish(episode)
            return 1

        for ends in ([], ["truncated"]):
            is_second = alternation()
            (step,) = self.train(tasks=ROWS, agent=agent, episode={"mask": ends})
            self.assertEqual((step.reward, step.metrics["train/trained_tokens"]), (0.5, 2))

    def test_none_from_a_reward_function_leaves_a_truncated_completion_unscored(self):
        (step,) = self.train(tasks=ROWS, reward=lambda **_: [1, None], sampling={"max_tokens": 1, "temperature": 0})
        self.assertEqual((step.reward, step.unscored), (1, 2))
        self.assert_told(r"reward 1.000 \(.*2 unscored\)")

    def test_an_episode_gives_signs_of_life_during_a_long_tool_call(self):
        def agent(episode):
            return signs.setdefault(episode.api_key, threading.Event()).wait(60)

        def note(_, lease):
            signs.setdefault(lease["api_key"], threading.Event()).set()
            return {}

        signs = {}
        with mock.patch.object(_episodes, "_KEEP_ALIVE_EVERY_S", 0.05), mock.patch.object(_episodes.Episodes, "_open_state", note):
            self.assertEqual([step.reward for step in self.train(tasks=ROWS, agent=agent, concurrency=4)], [1])

    def test_the_sdks_do_not_retry_a_call_beyond_the_budget(self):
        script = """
import sys
name, base_url, api_key, model = sys.argv[1:]
sdk = __import__(name)
requests = []
http_client = sdk.DefaultHttpxClient(event_hooks={"request": [requests.append]})
client = sdk.Client(base_url=base_url, api_key=api_key, http_client=http_client)
api = client.chat.completions if name == "openai" else client.messages
try:
    api.create(model=model, max_tokens=5, messages=[{"role": "user", "content": "1"}])
except sdk.BadRequestError as error:
    print(len(requests), error)
"""

        def agent(episode):
            finish(episode)
            for python, name, url in [
                (sys.executable, "openai", episode.base_url),
                (os.environ["STARLING_TEST_PYTHON_ANTHROPIC"], "anthropic", episode.anthropic_base_url),
            ]:
                said = subprocess.check_output([python, "-c", script, name, url, episode.api_key, episode.model], text=True)
                self.assertRegex(said, "^1 .*episode.max_turns")
            return 1

        job = self.train(tasks=ROWS, heldout=ROWS, agent=agent, steps=0, episode={"max_turns": 1}, evaluate={"at_start": True, "greedy": 1})
        self.assertEqual([(it.reward, it.ends) for it in job.wait().evaluations], [(1, {"max_turns": 1})])


class Programs(Case):
    def test_the_errors_of_a_program_count_in_its_score(self):
        program = """
import starling

class Fails:
    actions = ["go"]

    def reset(self, *, seed, options):
        self.task = options
        return "1", {}

    def step(self, action):
        if self.task["id"] == "fails":
            raise KeyError("unknown tool")
        return "1" * 600, 1, False, self.task["id"] == "stops", {}

starling.run(environment=Fails)
"""
        rows = [{"id": name} for name in ("fails", "stops", "overflows")]
        for mode in ("worker", "per-episode"):
            folder = self.out / mode
            folder.mkdir(parents=True)
            (folder / "agent.py").write_text(program)
            (folder / "starling.py").write_bytes((REPOSITORY / "examples/helpers/starling.py").read_bytes())
            options = ["--role", "server,client", "--device", "cpu", "--no-port-mapping", "--slots", "2"]
            options += ["--agent", shlex.join([sys.executable, "agent.py"]), "--agent-dir", str(folder), "--agent-mode", mode]
            keys = {"steps": 0, "sampling": ROOMY, "episode": {"limit_reward": -5}, "evaluate": {"at_start": True, "samples": 6}}
            keys.update(clients="any", data=self.out / f"{mode}-node", node_options=options)
            job = self.train(tasks=rows, heldout=rows, agent=len, **keys)
            (score,) = starling.attach(job).wait().evaluations
            self.assertEqual((score.reward, score.ends), (-3, {"max_turns": 2, "context": 2, "error": 2}), mode)


class Studies(Case):
    def test_a_study_plays_an_environment_and_reports_its_ends(self):
        sets = {"tasks": [{"top": 1}], "heldout": [{"top": 2}, {"observation": "1" * 600}], "test": [{"top": 3}]}
        keys = {**NODE, **SMALL, "sampling": ROOMY, "evaluate": {"samples": 2}, "episode": {"limit_reward": -1}}
        study = starling.study(self.out, model="starling-byte", environment=Stairs, budget=99, **sets, **keys)
        trial = study.trial({}, "the baseline")
        self.assertEqual((trial.score, trial.samples, trial.limit_rewarded, trial.limit_reward), (1, 2, 1, -1))
        self.assertIn("(ends: 1 done, 1 context)", study.report.read_text())

    def test_errors_count_against_a_trial_with_one_limit_reward_for_all(self):
        def trial(**fields):
            return starling.Trial("trial", {"steps": 1}, "why", 0, "finished", samples=10, **fields)

        failing = trial(score=1, ends={"done": 10, "error": 8, "timeout": 2}, limit_reward=0)
        overflowing = trial(score=0.75, limit_rewarded=5, limit_reward=0)
        steady = trial(score=0.5, limit_reward=-1)
        self.assertEqual(_study_jobs.compared_scores([failing, overflowing, steady]), [0, 0.25, 0.5])
        self.assertIs(_study._Journal("study", {}, [trial(), failing, overflowing, steady]).winner(), steady)
        self.assertEqual(_study_report.concluded(failing, None, [failing, steady] * 3).gain, -0.5)


if __name__ == "__main__":
    unittest.main()
