"""Tools against TRL's `GRPOTrainer`, and exported episodes against `datasets`. `starling` must be in PATH."""

import copy
import enum
import json
import pathlib
import unittest
from typing import Any, Literal

from harness import acceptance, starling
from small_jobs import Case, command

# isort: split
import datasets
import trl
from first_run import LOOPS, constant, previewed
from scores import trained
from scripted_tools import END, QUESTION, SCRIPTS, Counter, fetch, lengths, multiply, steered, write_model
from transformers.utils import get_json_schema

ROWS = [{"id": "0", "prompt": QUESTION, "target": 3}]
TEMPLATE = (pathlib.Path(trl.__file__).parent / "chat_templates/qwen2_5.jinja").read_text()


class ScriptedTrainer(trl.GRPOTrainer):
    def _generate_single_turn(self, prompt_ids, *arguments, **keywords):
        self.prompts.update(map(tuple, prompt_ids))
        return [[END + 1 + sum(token > END for token in prompt), END] for prompt in prompt_ids], None, None


@acceptance
class Tools(Case):
    maxDiff = None

    def test_schemas_are_those_of_transformers(self):
        def varied(a: int | str, b: list[int] | str | None, c: tuple[int, bool], d: dict, e: Any, f: Literal[1, "x"], g: Colour) -> None:
            """Has many types.

            And two paragraphs.

            Args:
                a: One.
                b:
                    Two, with
                    note: a colon.

                c (tuple): Three.
                d: Four.
                e: Five.
                f: Six.
                g: Seven.

            Raises:
                ValueError: Never.
            """

        def bare() -> Counter:
            """Takes nothing."""

        for function in (varied, bare, multiply, lengths, fetch, Counter().increment):
            self.assertEqual(json.dumps(starling.Tool.of(function).schema), json.dumps(get_json_schema(function)))

    def test_prompts_trained_tokens_and_reward_arguments_are_those_of_grpo_trainer(self):
        def reward(trainer_state, log_metric, log_extra, environments=(), **others):
            calls.append(copy.deepcopy({**others, "environments": list(map(vars, environments))}))
            return [0, 1]

        for name, (keys, completions) in SCRIPTS.items():
            with self.subTest(name):
                calls = []
                model = write_model(self.out / name, completions, TEMPLATE)
                with steered() as prompts:
                    job = self.train(model=model, tasks=ROWS, reward=reward, groups_per_step=1, **keys)
                    (step,) = job
                sizes = {"num_generations": 2, "per_device_train_batch_size": 2, "max_completion_length": 2048}
                config = trl.GRPOConfig(str(self.out / "trl"), use_cpu=True, bf16=False, report_to=[], **sizes)
                trainer = ScriptedTrainer(str(model), reward, config, datasets.Dataset.from_list(ROWS), **keys)
                trainer.prompts = set()
                trainer.model.train()
                batch = trainer._generate_and_score_completions(copy.deepcopy(ROWS) + copy.deepcopy(ROWS))

                self.assertEqual((len(prompts), prompts), (len(completions), trainer.prompts))
                self.assertEqual(*calls)
                (timeline,) = trained(job)[0][0]["timelines"]
                prompt = batch["prompt_ids"][0].tolist()
                self.assertEqual(timeline["tokens"], prompt + batch["completion_ids"][0].tolist())
                self.assertEqual(timeline["loss_mask"], [0] * len(prompt) + batch["tool_mask"][0].tolist())
                theirs = {key: values[0] for key, values in trainer._metrics["train"].items()}
                self.assertEqual((step.reward, step.metrics["metrics/tools/calls"]), (theirs["reward"], theirs["tools/call_frequency"]))
                failures = step.metrics["metrics/tools/failures"] / step.metrics["metrics/tools/calls"]
                self.assertEqual(failures, theirs["tools/failure_frequency"])

    def test_prompts_without_reasoning_are_those_of_grpo_trainer_in_all_loops_evaluations_and_previews(self):
        template = (pathlib.Path(trl.__file__).parent / "chat_templates/qwen3.jinja").read_text()
        variables = {"chat_template_kwargs": {"enable_thinking": False}}
        others = {f"with-{name}": (LOOPS[name], ["Yes!"]) for name in ("reward", "environment", "agent")}
        for name, (keys, completions) in {**SCRIPTS, **others}.items():
            with self.subTest(name):
                model = write_model(self.out / f"no-reasoning-{name}", completions, template)
                own = keys if name in others else {**keys, "reward": constant}
                sizes = {"num_generations": 2, "per_device_train_batch_size": 2, "max_completion_length": 2048}
                config = trl.GRPOConfig(str(self.out / "trl"), use_cpu=True, bf16=False, report_to=[], **sizes, **variables)
                trainer = ScriptedTrainer(
                    str(model), constant, config, datasets.Dataset.from_list(ROWS), **({} if name in others else keys)
                )
                trainer.prompts = set()
                trainer.model.train()
                batch = trainer._generate_and_score_completions(copy.deepcopy(ROWS) + copy.deepcopy(ROWS))
                prompt = batch["prompt_ids"][0].tolist()
                self.assertTrue(trainer.processing_class.decode(prompt).endswith("<think>\n\n</think>\n\n"))

                with steered():
                    evaluate = {"at_end": True, "samples": 2}
                    job = self.train(model=model, tasks=ROWS, heldout=ROWS, evaluate=evaluate, groups_per_step=1, **own, **variables).wait()
                rollouts = command("rollout", "list", job.id)["rollouts"]
                self.assertEqual((len(rollouts), len(job.evaluations)), (4, 1))
                for rollout in rollouts:
                    (timeline,) = command("rollout", "show", rollout["id"])["rollout"]["timelines"]
                    self.assertEqual(timeline["tokens"], prompt + batch["completion_ids"][0].tolist())
                self.assertEqual(previewed(model=model, tasks=ROWS, **own, **variables)[1], prompt)

    def test_datasets_reads_an_export_whose_first_rows_have_no_calls(self):
        keys, completions = SCRIPTS["environment"]
        with steered():
            job = self.train(model=write_model(self.out, completions), tasks=ROWS, **keys).wait()
        file = self.out / "episodes.jsonl"
        command("rollout", "export", job.id, "--out", file)
        row = json.loads(file.read_text().splitlines()[0])
        plain = {**row, "messages": [row["messages"][0], row["messages"][-1]]}
        # `datasets` takes the columns' types from the first 10 MB.
        file.write_text((json.dumps(plain) + "\n") * 20_000 + json.dumps({**row, "reward": None}))
        self.assertEqual(datasets.load_dataset("json", data_files=str(file), split="train")[-1], {**row, "reward": None})


class Colour(enum.Enum):
    RED = "red"


if __name__ == "__main__":
    unittest.main()
