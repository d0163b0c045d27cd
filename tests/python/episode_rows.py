"""Finding episodes, held-out scores in steps, and columns as tables have them. `starling` must be in PATH."""

import itertools
import json
import sys
import time
import types
from unittest import mock

from harness import starling
from hub_stand_in import TOKEN
from small_jobs import Case, command
from starling import _rows

TASKS = [{"question": f"{number}+1", "is_even": number % 2 == 0} for number in range(10, 18)]


def solve(episode):
    episode.chat([{"role": "user", "content": episode.task["question"]}])
    return float(episode.task["is_even"]), {"length": 4}


class EpisodeRows(Case):
    def test_the_node_filters_episodes_and_steps_have_their_held_out_scores(self):
        evaluate = {"at_start": True, "every": 2, "samples": 2}
        job = self.train(tasks=TASKS, heldout=TASKS[:2], agent=solve, steps=4, evaluate=evaluate, staleness_max=0)
        self.assertEqual([step.metrics.get("heldout/tasks") for step in job], [None, 0.5, None, 0.5])

        rows = job.episodes(evaluation=False)
        self.assertEqual(sorted(row["step"] for row in rows), sorted([1, 2, 3, 4] * 4))
        for row in rows:
            self.assertEqual((row["reward"], row["metrics.length"]), (row["task.is_even"], 4))
            self.assertEqual(row["messages"][0]["content"], row["task.question"])
        self.assertEqual({row["task.is_even"] for row in job.episodes(max_reward=0)}, {False})
        self.assertEqual(sorted(row["evaluation"] for row in job.episodes(step=2)), [False] * 4 + [True] * 2)
        self.assertEqual([row["task.question"] for row in job.episodes(step=0, evaluation=True, min_reward=1)], ["10+1"])
        self.assertEqual([row["task.question"] for row in job.episodes(text="13+1")], ["13+1"] * 2)
        self.assertEqual(job.episodes(text=".*") + job.episodes(end="context"), [])
        with self.assertRaisesRegex(starling.Error, "max_turns"):
            job.episodes(end="late")

        summary = command("rollout", "export", job.id, "--max-reward", 0, "--text", "13+", "--out", self.out)
        self.assertEqual([json.loads(json.loads(line)["task"]) for line in self.out.read_text().splitlines()], [TASKS[3]] * 2)
        self.assertEqual([summary[key] for key in ("filtered_out", "evaluations_left_out", "deleted")], [14, 6, 0])


class Columns(Case):
    def test_a_capitalized_prompt_in_json_is_a_conversation(self):
        def reward(prompts, Prompt, **others):
            seen.append((prompts[0], Prompt[0]))
            return [0.0] * len(prompts)

        seen, messages = [], [{"role": "user", "content": "1+1"}]
        self.train(tasks=[{"Prompt": json.dumps(messages)}], reward=reward).wait()
        self.assertEqual(seen[0], (messages, json.dumps(messages)))
        with self.assertRaisesRegex(starling.Error, 'as Python prints them.*orient="records"'):
            self.train(tasks=[{"prompt": str(messages)}], reward=reward)

    def test_rows_are_the_same_lines_from_a_list_and_from_a_stream_that_reuses_its_row(self):
        def stream():
            reused = {}
            for row in rows:
                reused.update(row)
                yield reused

        rows = [{"prompt": [{"a": '}, {"\n'}, {"b": number}], "value": 0.5} for number in range(200)]
        rows[70]["value"] = float("nan")
        expected = "".join(json.dumps(row) + "\n" for row in rows).replace("NaN", "null")
        for source in (rows, stream()):
            _rows.write_rows(source, self.out, "tasks", True)
            self.assertEqual(self.out.read_text(), expected)
        self.assert_told("tasks, row 70, column 'value': nan becomes None")
        for row, message in [({"value": 1}, "row 150: expected a column `prompt`"), ({"prompt": rows}, "row 150, .* contains itself")]:
            rows[150] = row
            with self.assertRaisesRegex(ValueError, message):
                _rows.write_rows(rows, self.out, "tasks", True)

    def test_an_endless_stream_is_named_and_ends_at_the_limit(self):
        endless = ({"prompt": str(time.sleep(0.01))} for _ in itertools.count())
        limits = mock.patch.multiple(_rows, _ROWS_MAX=30, _FIRST_REPORT_AFTER_S=0.1)
        with limits, self.assertRaisesRegex(ValueError, r"tasks: expected at most 30 rows.*\.take\(n\)"):
            self.train(tasks=endless, reward=len)
        self.assert_told(r"tasks: read \d+ rows; all rows are read before the job begins")

    def test_the_token_comes_from_the_hubs_library(self):
        library = types.SimpleNamespace(get_token=lambda: TOKEN, __spec__=mock.Mock())
        with mock.patch.dict(sys.modules, huggingface_hub=library):
            self.assertEqual(len(list(self.train(model=self.publish(gated=True), tasks=TASKS, agent=solve))), 1)
