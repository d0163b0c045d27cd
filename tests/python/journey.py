"""From a name on the Hub to an export, on the embedded model: warm starts, teachers and pins. `starling` must be in PATH."""

import json
import math
import os
import pathlib
import subprocess
import unittest
from unittest import mock

from harness import needs, starling, until
from hub_stand_in import TOKEN, Repository
from small_jobs import EMBEDDED, HUB, NODE, ROOT, ROWS, Case, chats, command, correct, lines, weights


class HubNames(Case):
    def test_a_model_and_a_dataset_by_name_reach_the_export(self):
        model = self.publish()
        files = {"data/train-00000-of-00001.jsonl": lines(ROWS[:8]), "data/test.jsonl": lines(ROWS[8:12]), "data/other.jsonl": b"x"}
        dataset = HUB.repositories["datasets", "org/sums"] = Repository(files)
        keys = {"tasks": "org/sums", "heldout": "org/sums", "reward": correct, "evaluate": {"at_end": True, "samples": 4}}
        job = self.train(model=model, name="a | <b>", trainer={"lora": {"rank": 2}}, **keys).wait()
        self.assertEqual(job.model, model)
        self.assertEqual([file for file in HUB.downloads if any(word in file for word in ("other", "onnx", ".bin"))], [])

        commit = HUB.repositories["models", model].commit
        export = job.export(self.out / "whole")
        card = (export / "README.md").read_text()
        for part in [f'base_model: "{model}"', 'license: "mit"', 'datasets: ["org/sums"]', commit, f"org/sums@{dataset.commit}"]:
            self.assertIn(part, card)
        for part in ["## Job a \\| \\<b\\>", "| algorithm | grpo |", f"| 1 (this version) | tasks | mean reward {job.best.reward:.3f}"]:
            self.assertIn(part, card)
        self.assertIn("# Base", (export / "BASE_MODEL.md").read_text())
        self.assertIn("FROM .", (export / "Modelfile").read_text())
        adapter = json.loads((job.export(self.out / "adapter", adapter=True) / "adapter_config.json").read_text())
        self.assertEqual((adapter["base_model_name_or_path"], adapter["revision"]), (model, commit))

        HUB.downloads.clear()
        again = self.train(model={"name": "from-adapter", "path": self.out / "adapter"}, tasks=ROWS, reward=correct)
        again.stop()
        command("checkpoint", "export", "from-adapter", "--out", self.out / "imported")
        self.assertEqual(weights(self.out / "imported"), weights(export))
        self.assertEqual(HUB.downloads, [], "the cache has the base")

        with mock.patch.dict(os.environ, HF_HUB_OFFLINE="1"):
            self.train(model={"name": "offline", "path": model}, tasks=ROWS, reward=correct).wait()

    def test_gated_weights_need_a_token_that_goes_nowhere_and_consent_for_strangers(self):
        keys = {"model": self.publish(gated=True), "tasks": ROWS, "reward": correct}
        with self.assertRaisesRegex(starling.Error, "is gated: accept its terms.*HF_TOKEN"):
            self.train(**keys)
        with mock.patch.dict(os.environ, HF_TOKEN=TOKEN):
            with self.assertRaisesRegex(starling.Error, "share_gated_weights = true"):
                self.train(**keys, strangers="trusted")
            self.assert_no_weights_moved()
            self.train(**keys).wait().export(self.out)
        starling.copy_model(keys["model"], "gated-copy", **NODE)
        with self.assertRaisesRegex(starling.Error, "gated-copy has gated or private weights"):
            self.train(**{**keys, "model": "gated-copy"}, strangers="trusted")
        self.train(**keys, strangers="trusted", share_gated_weights=True).wait()
        stored = [file for folder in (NODE["data"], self.out) for file in folder.rglob("*") if file.is_file()]
        self.assertEqual([file for file in stored if file.exists() and TOKEN.encode() in file.read_bytes()], [])

    def test_the_hub_explains_a_refused_token_and_public_models_need_none(self):
        keys = {"tasks": ROWS, "reward": correct}
        with mock.patch.dict(os.environ, HUGGING_FACE_HUB_TOKEN="fine-grained"):
            self.assertRaisesRegex(starling.Error, "403 .*Please enable access", self.train, model=self.publish(), **keys)
        with mock.patch.dict(os.environ, HF_TOKEN="expired"):
            self.assertRaisesRegex(starling.Error, "OAuth token has expired", self.train, model=self.publish("-gated", True), **keys)
            self.train(model=self.publish(), **keys).stop()

    def test_gguf_models_are_named_as_in_ollama(self):
        keys = {"tasks": ROWS, "reward": correct}
        export = self.train(**keys).wait().export(self.out, format="gguf")
        self.assertIn("library_name: gguf", (export / "README.md").read_text())
        files = {"m-Q4_K_M.gguf": (export / "model.gguf").read_bytes(), "m-Q8_0.gguf": b"", "mmproj-Q4_K_M.gguf": b""}
        forms = ["{}:q4_k_m", "hf.co/{}", "https://huggingface.co/{}/blob/main/m-Q4_K_M.gguf?download=true", "{}/m-Q4_K_M.gguf"]
        for number, form in enumerate(forms):
            name = f"org/GGUF-{number}"
            HUB.repositories["models", name] = Repository(files)
            job = self.train(model=form.format(name), **keys)
            job.stop()
            self.assertEqual((job.model, HUB.downloads[number:]), (name, [f"{name}/m-Q4_K_M.gguf"]))
        for model, why in [
            ({"path": f"{name}:Q5_0"}, "expected a GGUF file for Q5_0, got .*m-Q8_0.gguf"),
            ({"path": export, "adapter": export / "model.gguf"}, "model.adapter: .*adapters in GGUF cannot be imported"),
        ]:
            self.assertRaisesRegex(starling.Error, why, self.train, model={"name": "refused", **model}, **keys)

    def test_bad_names_are_refused_before_the_weights(self):
        model, tokenizer = self.publish(), json.loads(EMBEDDED["tokenizer.json"])
        tokenizer["added_tokens"][0]["content"] = "<other>"
        other = self.publish("-other", **{"tokenizer.json": json.dumps(tokenizer).encode()})
        remote = self.publish("-remote", **{"config.json": b'{"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}'})
        HUB.repositories["models", "org/pickled"] = Repository({"config.json": b"{}", "pytorch_model.bin": b""})
        for keys, message in [
            ({"model": "org/absent"}, "org/absent is neither a path on this machine nor a model of the Hugging Face Hub"),
            ({"model": {"name": "org/absent"}}, "org/absent is neither"),
            ({"model": f"{model}@v9"}, '@v9: expected a branch, a tag or a commit of this model, got "v9"'),
            ({"model": "org/pickled"}, "expected config.json and weights in safetensors, got .*pytorch_model.bin"),
            ({"model": remote}, "auto_map"),
            ({"model": model, "tasks": "org/absent"}, "org/absent is neither a path on this machine nor a dataset"),
            ({"model": model, "teacher": other}, 'teacher.model: expected the tokenizer of .* token 256 .* "<other>"'),
            ({"model": model, "teacher": "absent"}, 'teacher.model.name: no model "absent"'),
            ({"model": model, "transcripts": [*chats(ROWS[:1]), {"messages": ROWS[0]["prompt"]}]}, "row-000001: expected an assistant"),
            ({"model": model, "transcripts": [{"dialog": []}]}, "^transcripts: .*row 0: .*expected a list of messages.*dialog"),
        ]:
            with self.subTest(keys), self.assertRaisesRegex(starling.Error, message):
                self.train(**{"tasks": ROWS, "reward": correct, **keys})
        self.assert_no_weights_moved()


class VolunteersBase(Case):
    def setUp(self):
        super().setUp()
        self.model = self.publish()
        job = self.train(model=self.model, tasks=ROWS, reward=correct, strangers="checked", trainer={"lora": {"rank": 2}})
        self.addCleanup(job.stop)
        self.ticket = command("ticket", "--strangers")["ticket"]
        self.weights = f"{self.model}/model.safetensors"

    def join(self, name, *options, cache="empty"):
        """The log of a volunteer with a token, once it serves the model."""
        HUB.downloads.clear()
        HUB.requests_with_token = 0
        self.out.mkdir(exist_ok=True)
        log, program = self.out / f"{name}.log", ["starling", "--data", self.out / name]
        words = [*program, "join", self.ticket, "--role", "server", "--http", "127.0.0.1:0", *NODE["node_options"], *options]
        environment = {**os.environ, "HF_TOKEN": TOKEN, "HF_HOME": str(ROOT / cache)}
        with log.open("w") as output, subprocess.Popen(words, stderr=output, stdout=output, env=environment) as node:
            try:
                status, serves = [*program, "status"], f"{self.model} with the engine"
                until(lambda: node.poll() is not None or serves in subprocess.run(status, capture_output=True, text=True).stdout)
                self.assertIsNone(node.poll(), log.read_text())
            finally:
                node.terminate()
        self.assertEqual(HUB.requests_with_token, 0)
        self.assertFalse((ROOT / "empty").exists())
        return log.read_text()

    def test_the_base_comes_from_the_hub_or_its_cache_only_with_consent(self):
        self.assertNotIn("from the Hub", self.join("unasked"))
        self.assert_no_weights_moved()
        self.assertIn("came from the Hub", self.join("cached", "--base-from-hub", cache="hf"))
        self.assert_no_weights_moved()
        HUB.faults["model.safetensors"] = ["cut", 429]
        self.assertIn("came from the Hub", self.join("downloading", "--base-from-hub"))
        self.assertEqual(HUB.downloads, [self.weights] * 2)

    def test_other_bytes_and_gated_repositories_leave_the_base_to_peers(self):
        HUB.faults["model.safetensors"] = ["flip"]
        self.assertRegex(self.join("misled", "--base-from-hub"), "comes from peers.*other bytes at offset 0")
        # The mesh still says that it is public, as a peer would that is after the weights in this cache.
        HUB.repositories["models", self.model].gated = True
        self.assertRegex(self.join("gated", "--base-from-hub", cache="hf"), "comes from peers.*is gated or private")
        self.assert_no_weights_moved()


class Transcripts(Case):
    def test_a_warm_start_teaches_what_no_episode_would_find(self):
        def exclaims(completions, **kwargs):
            return [completion[0]["content"].endswith("!") for completion in completions]

        shown = chats(ROWS, lambda row: row["answer"] + "!")
        keys = {"tasks": ROWS[16:], "heldout": ROWS[:16], "reward": exclaims, "evaluate": {"at_start": True, "samples": 32}}
        job = self.train(transcripts={"train": shown[16:], "heldout": shown[:16], "batch_size": 4}, **keys)
        steps = list(job.warm_start)
        self.assertEqual([step.number for step in steps], list(range(1, 41)), "one pass over 160 transcripts")
        self.assertTrue(math.isnan(steps[0].reward) and steps[0].metrics["train/mismatch_kl"] == 0)
        before, after = (evaluation.metrics["heldout_loss/transcripts"] for evaluation in job.warm_start.evaluations)
        self.assertLess(after, before / 2)
        self.assertEqual(job.warm_start.best.step, 40)
        self.assertGreater(job.wait().evaluations[0].reward, 0.5)
        command("job", "report", job.warm_start.id, "--out", self.out)
        self.assertIn("Loss on transcripts", (self.out / "index.html").read_text())

    def test_stopping_a_job_stops_its_warm_start(self):
        job = self.train(transcripts={"train": chats(ROWS), "steps": 100_000}, tasks=ROWS, reward=correct)
        job.stop()
        self.assertLess(len(list(job.warm_start)), 100_000)

    def test_a_job_that_is_stopped_in_its_loop_is_not_advised_to_go_on(self):
        job = self.train(transcripts=chats(ROWS), steps=100_000)
        with mock.patch("starling._job.notify") as notify:
            for _ in job:
                job.stop()
                break
        notify.assert_not_called()

    def test_rows_that_the_model_cannot_take_are_named(self):
        long = {"id": "long", "messages": [{"role": "user", "content": "1" * 600}, {"role": "assistant", "content": "2"}]}
        for rows, message in [
            ([long], "transcript long: expected an answer within the model's context of 512 tokens"),
            ([{"messages": [{"role": "robot", "content": ""}, {"role": "assistant", "content": ""}]}], r"row-000000: `messages\[0\].role`"),
        ]:
            with self.subTest(message), self.assertRaisesRegex(starling.Error, message):
                self.train(transcripts=rows)


class Teachers(Case):
    def test_a_student_follows_its_teacher_alone_and_beside_a_reward(self):
        # The student learns only from tokens that it samples, and it almost never ends after one digit.
        sevens = chats(ROWS, lambda _: "77")
        self.train(model={"name": "teacher", "from": "embedded"}, transcripts=sevens, steps=12, groups_per_step=8).wait()
        # The rows are sorted, and whether the student carries its lesson over to unseen operands is a matter of chance.
        keys = {"tasks": [row for i, row in enumerate(ROWS) if i % 5], "heldout": ROWS[::5], "teacher": "teacher", "groups_per_step": 64}
        evaluate = {"at_start": True, "at_end": True, "samples": 64}
        job = self.train(**keys, steps=12, staleness_max=0, trainer={"learning_rate": 5e-4}, evaluate=evaluate)
        self.assertTrue(all(step.metrics["train/trained_tokens"] > 0 and step.metrics["train/teacher_kl"] != 0 for step in job))
        before, after = (evaluation.metrics["heldout_teacher_kl/tasks"] for evaluation in job.evaluations)
        self.assertLess(after, 0.6 * before)
        self.assertEqual(job.best.step, 12)
        (step,) = self.train(**keys, reward=lambda completions, **_: [1] * len(completions), evaluate={})
        # The estimate from a few sampled tokens can be negative.
        self.assertEqual((step.reward, step.metrics["train/teacher_kl"] != 0, step.metrics["train/grad_norm"] > 0), (1, True, True))

    def test_a_teacher_whose_context_is_too_short_does_not_hold_up_the_job(self):
        config = {**json.loads(EMBEDDED["config.json"]), "max_position_embeddings": 4}
        (step,) = self.train(tasks=ROWS, teacher=self.publish(**{"config.json": json.dumps(config).encode()}))
        self.assertNotIn("train/teacher_kl", step.metrics)
        self.assert_told("(?s)has a context of 4 tokens and .* one of 512.*step 1: the teacher did not score 100 % of the sequences")

    def test_a_teacher_that_ends_with_another_token_agrees_where_its_student_stops(self):
        # The teacher is the student, but its output layer has `<|pad|>` and `<|end|>`, tokens 256 and 257, exchanged.
        file = EMBEDDED["model.safetensors"]
        start = 8 + int.from_bytes(file[:8], "little")
        tensors, data = json.loads(file[8:start]), file[start:]
        embeddings = tensors["model.embed_tokens.weight"]
        width = 4 * embeddings["shape"][1]
        rows = [data[at : at + width] for at in range(*embeddings["data_offsets"], width)]
        rows[256], rows[257] = rows[257], rows[256]
        tensors["lm_head.weight"] = {**embeddings, "data_offsets": [len(data), len(data) + width * len(rows)]}
        header = json.dumps(tensors).encode().ljust(2 * start)
        files = {name: EMBEDDED[name].replace(b"<|end|>", b"<|pad|>") for name in ("chat_template.jinja", "tokenizer_config.json")}
        files["model.safetensors"] = len(header).to_bytes(8, "little") + header + data + b"".join(rows)
        job = self.train(tasks=ROWS, heldout=ROWS, teacher=self.publish(**files), evaluate={"at_start": True, "samples": 4})
        (step,) = job
        self.assertLess(step.metrics["completions/truncated_fraction"], 1)
        self.assertAlmostEqual(step.metrics["train/teacher_kl"], 0, delta=0.01)
        self.assertAlmostEqual(job.evaluations[0].metrics["heldout_teacher_kl/tasks"], 0, delta=0.01)


class Pins(Case):
    def test_a_job_that_gets_worse_stops_early_and_keeps_its_best(self):
        def wrong_on_purpose(episode):
            is_right = episode.chat(episode.task["prompt"])["content"] == episode.task["answer"]
            return float(is_right == (episode.purpose == "eval"))

        evaluate = {"at_start": True, "every": 3, "samples": 64, "patience": 2}
        keys = {"groups_per_step": 8, "group_size": 4, "trainer": {"learning_rate": 3e-3}, "evaluate": evaluate}
        job = self.train(tasks=ROWS[64:], heldout=ROWS[:64], agent=wrong_on_purpose, steps=100, **keys)
        self.assertEqual(len(list(job)), 6)
        self.assertEqual(job.best.step, 0)
        for version in ("best", "0"):
            self.assertEqual(weights(job.export(self.out / version, version=version)), EMBEDDED["model.safetensors"])

        job.pin("ruined")
        for name, message in [("best", "reserved"), ("7", "expected a letter")]:
            with self.assertRaisesRegex(starling.Error, message):
                job.pin(name)
        self.assertEqual(command("checkpoint", "list")["pins"][job.model], {"ruined": 6})
        self.assertEqual(weights(job.export(self.out / "ruined", version="ruined")), weights(job.export(self.out / "last")))
        command("checkpoint", "unpin", job.model, "ruined")
        with self.assertRaisesRegex(starling.Error, 'from 0 to 6.*got "ruined"'):
            job.export(self.out / "gone", version="ruined")

        copy = starling.copy_model(f"{job.model}@best", "restored", **NODE)
        with self.assertRaisesRegex(starling.Error, "restored"):
            starling.copy_model(job.model, copy, **NODE)
        restored = self.train(model=copy, tasks=ROWS, heldout=ROWS[:64], reward=correct, steps=0).wait()
        self.assertGreater(restored.evaluations[0].reward, job.evaluations[-1].reward + 0.2)
        starling.drop_model(copy, **NODE)


@needs("engines")
class References(Case):
    """`STARLING_TEST_PYTHON_ENGINE` must have transformers and PEFT."""

    def run_reference(self, *arguments):
        words = [os.environ["STARLING_TEST_PYTHON_ENGINE"], pathlib.Path(__file__).with_name("journey_references.py"), *arguments]
        return json.loads(subprocess.run(words, stdout=subprocess.PIPE, check=True).stdout)

    def test_losses_adapters_and_the_cache_are_those_of_hugging_face(self):
        model = self.publish()
        self.out.mkdir()
        rows = [{"messages": first["messages"] + second["messages"]} for first, second in zip(chats(ROWS[:4]), chats(ROWS[40:44]))]
        (self.out / "rows.json").write_text(json.dumps(rows))
        expected = self.run_reference(model, self.out)

        HUB.downloads.clear()
        keys = {"steps": 3, "groups_per_step": 4, "trainer": {"learning_rate": 1e-3}}
        job = self.train(model={"name": self.name, "adapter": self.out / "adapter"}, transcripts=rows, heldout=rows, **keys)
        losses = [step.metrics["train/loss"] for step in job] + [job.evaluations[-1].metrics["heldout_loss/transcripts"]]
        for loss, reference in zip(losses, expected):
            self.assertAlmostEqual(loss, reference, delta=1e-3 * reference, msg=(losses, expected))
        self.assert_no_weights_moved()


if __name__ == "__main__":
    unittest.main()
