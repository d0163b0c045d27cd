"""Models and rows are the ones that a job names, and exports are the ones that it trained. `starling` must be in PATH."""

import json
import os
import shutil
import subprocess
import time
import unittest
from unittest import mock

import dataset_layouts
from harness import starling
from hub_stand_in import Repository
from small_jobs import EMBEDDED, HUB, NODE, ROOT, ROWS, Case, chats, command, correct, lines, weights

LORA = {"trainer": {"lora": {"rank": 2}}}
# As in base models, the template ends a turn with another token than the model's own end token.
BASE_MODEL = {"generation_config.json": b'{"eos_token_id": 256}'}


def texts(preview):
    return ["".join(span["text"] for span in row["sequences"][0]) for row in preview.sets[0]["first_rows"]]


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return folder


class Downloads(Case):
    def submit(self, model):
        self.train(model=model, tasks=ROWS, reward=correct).stop()

    def test_a_download_resumes_within_a_command_and_after_it(self):
        model = self.publish()
        HUB.faults["model.safetensors"] = ["cut", "cut", 403]
        with self.assertRaisesRegex(starling.Error, "model.safetensors of .*403"):
            self.submit(model)
        self.submit(model)
        self.assertEqual(HUB.offsets[-3:], [0, 1000, 2000])
        command("checkpoint", "export", model, "--out", self.out)
        self.assertEqual(weights(self.out), EMBEDDED["model.safetensors"])

    def test_rate_limits_errors_and_ignored_ranges_are_outlasted(self):
        HUB.faults.update({"api": [429], "model.safetensors": [503, "cut", "whole"]})
        began = time.monotonic()
        self.submit(self.publish())
        self.assertGreater(time.monotonic() - began, 4)
        self.assert_told("429 Too Many Requests; trying again in 2 s")

    def test_wrong_bytes_never_reach_the_cache(self):
        model = self.publish()
        for file in ("tokenizer.json", "model.safetensors"):
            HUB.faults[file] = ["flip"] * 3
            with self.assertRaisesRegex(starling.Error, f"{file} of .*expected the hash"):
                self.submit(model)
            self.assertEqual(list(ROOT.glob(f"hf/hub/*{self.name}/snapshots/*/{file}")), [])
        self.submit(model)

    def test_a_cached_file_with_other_bytes_is_downloaded_again(self):
        model = self.publish()
        self.submit(model)
        (cached,) = ROOT.glob(f"hf/hub/*{self.name}/snapshots/*/model.safetensors")
        cached.write_bytes(cached.read_bytes()[:-400] + bytes(400))
        HUB.downloads.clear()
        self.submit({"name": "repaired", "path": model})
        self.assertEqual(HUB.downloads, [f"{model}/model.safetensors"])
        command("checkpoint", "export", "repaired", "--out", self.out)
        self.assertEqual(weights(self.out), EMBEDDED["model.safetensors"])

    def test_the_cache_serves_while_the_hub_does_not(self):
        model = self.publish()
        HUB.repositories["datasets", model] = Repository({"train.jsonl": lines(ROWS)})
        for faults in ([], [429, 429], [503, 503]):
            HUB.faults["api"] = list(faults)
            self.train(model={"name": f"cached-{sum(faults)}", "path": model}, tasks=model, reward=correct).stop()
        self.assertEqual(self.told.getvalue().count("is taken from the cache"), 4)
        with mock.patch.dict(os.environ, HF_HUB_OFFLINE="1"):
            self.assertEqual(starling.preview(model=model, tasks=model, **NODE).sets[0]["rows"], len(ROWS))

    def test_a_download_without_room_is_refused_before_it_begins(self):
        HUB.repositories["datasets", "org/huge"] = Repository({"huge.jsonl": b""})
        HUB.sizes["huge.jsonl"] = 1 << 60
        with self.assertRaisesRegex(starling.Error, "org/huge needs .* are free; HF_HUB_CACHE"):
            self.train(tasks="org/huge", reward=correct)
        self.assertEqual(HUB.downloads, [])


class Rows(Case):
    def test_a_name_gives_the_rows_of_load_dataset(self):
        for number, (files, subset, split, expected) in enumerate(dataset_layouts.cases()):
            HUB.repositories["datasets", f"org/layout-{number}"] = Repository(files)
            local = [write(self.out / str(number), files)] if b"configs" in files["README.md"] else []
            for path in [f"org/layout-{number}", *local]:
                with self.subTest(path=path, files=list(files)):
                    tasks = {"path": path, "subset": subset, "split": split}
                    self.assertEqual(texts(starling.preview(model="starling-byte", tasks=tasks, rows=99, **NODE)), expected)

    def test_a_card_whose_options_change_the_rows_is_refused(self):
        def preview(name, options):
            card = f"---\nconfigs: [{{config_name: default, data_files: train.csv, {options}}}]\n---\n"
            HUB.repositories["datasets", name] = Repository({"README.md": card.encode(), "train.csv": b"prompt;answer\nWhy;So\n"})
            return texts(starling.preview(model="starling-byte", tasks=name, **NODE))

        self.assertEqual(preview("org/detected", "sep: ';', header: 0, language: en"), ["Why"])
        for key, value in {"sep": "'|'", "names": "[prompt, answer]", "skiprows": 1, "header": "null"}.items():
            with self.subTest(key), self.assertRaisesRegex(starling.Error, f"without the option `{key}`.*load_dataset"):
                preview(f"org/{key}", f"{key}: {value}")

    def test_images_that_a_text_only_model_would_not_see_are_refused(self):
        image = {"bytes": "iVBORw0KGgo="}
        with self.assertRaisesRegex(starling.Error, "task row-000001: column `image`: the model takes no images.*rename"):
            self.train(tasks=[ROWS[0], {**ROWS[1], "image": image}], reward=correct)
        self.train(tasks=[{**ROWS[0], "target": image, "image": "cat.png"}], reward=correct).wait()

    def test_metrics_and_columns_that_are_not_kept_are_named(self):
        def reward(completions, log_metric, log_extra, **_):
            log_extra("parsed", completions)
            for number in range(17):
                log_metric(f"z{number:02}", number)
            log_metric("z" * 200, 1)
            return [1] * len(completions)

        job = self.train(tasks=ROWS, heldout=ROWS, reward=reward, evaluate={"at_end": True, "samples": 2}).wait()
        self.assert_told("log_extra: the column `parsed` is not stored")
        self.assertNotIn("heldout_metrics/tasks/z16", job.evaluations[-1].metrics)
        log = (NODE["data"] / "node.log").read_text()
        self.assertRegex(log, r'only \d+ metrics of the agent fit into the record, without \["z{129}"\]')
        self.assertRegex(log, r'last evaluation of tasks: only 16 metrics .*"z16"')

    def test_a_preview_shows_what_trains_and_moves_no_weights(self):
        model, rows = self.publish(), [{**row, "source": "a"} for row in chats(ROWS)]
        shown = str(starling.preview(model=model, transcripts=rows, tasks=ROWS, rows=1, **NODE))
        for part in [
            "── row-000000\n<|user|>11+17<|end|><|assistant|>⟦28<|end|>⟧\n── all rows\ntokens: min 11, median 11, p90 12",
            "columns that are not used: source",
            "columns that only reward functions and agents get: answer",
        ]:
            self.assertIn(part, shown)
        self.assert_no_weights_moved()
        self.assertNotIn(model, json.dumps(command("model", "list")))
        self.train(transcripts=rows).stop()
        self.assert_told(r'transcripts.train: the columns \["source"\] are not used')


class Models(Case):
    def test_a_name_in_the_mesh_is_not_taken_for_other_weights(self):
        first = self.train(transcripts=chats(ROWS), **LORA).wait()
        one, two = write(self.out / "run-1/final", EMBEDDED), first.export(self.out / "run-2/final")
        hub, keys = self.publish(), {"tasks": ROWS, "reward": correct}
        for same in (one, shutil.copytree(one, self.out / "moved/final"), hub, f"{hub}@{HUB.repositories['models', hub].commit}"):
            self.train(model=same, **keys).stop()
        self.assertNotIn("imported from", self.told.getvalue())
        for other, message in [
            ({"model": two}, "^model: the mesh's final was imported from run-1/final .* names run-2/final"),
            ({"teacher": two}, "^teacher.model: .*run-1/final .* names run-2/final"),
            ({"model": f"{hub}@v2"}, f"names {hub}@v2"),
            ({"model": {"path": hub, "adapter": first.export(self.out / "adapter", adapter=True)}}, f"names {hub} with the adapter"),
        ]:
            with self.subTest(other), self.assertRaisesRegex(starling.Error, message):
                self.train(**keys, **other)

    def test_an_adapter_on_a_warm_start_brings_its_base_and_keeps_its_template(self):
        job = self.train(model=self.publish(), transcripts=chats(ROWS[:16]), tasks=ROWS, reward=correct, **LORA).wait()
        adapter, bare = job.export(self.out / "adapter", adapter=True), job.export(self.out / "bare", adapter=True, base=False)
        named = [json.loads((folder / "adapter_config.json").read_text())["base_model_name_or_path"] for folder in (adapter, bare)]
        self.assertEqual((named, (bare / "base").exists()), ([str(adapter / "base"), None], False))
        self.assertNotIn("base_model:", (adapter / "README.md").read_text())
        self.assertEqual(list(adapter.rglob("starling_*")), [])
        moved = write(adapter.rename(self.out / "moved"), {"chat_template.jinja": b"!" + EMBEDDED["chat_template.jinja"]})
        self.train(model=moved, tasks=ROWS, reward=correct).stop()
        command("checkpoint", "export", "moved", "--out", self.out / "imported")
        self.assertEqual(weights(self.out / "imported"), weights(job.export(self.out / "whole")))
        self.assertEqual(texts(starling.preview(model="moved", tasks=ROWS[:1], **NODE)), ["!<|user|>11+17<|end|><|assistant|>"])

    def test_an_export_stops_where_the_node_stops(self):
        job = self.train(model=self.publish(**BASE_MODEL), transcripts=chats(ROWS), **LORA).wait()
        for folder in (job.export(self.out / "whole"), job.export(self.out / "adapter", adapter=True) / "base"):
            self.assertEqual(json.loads((folder / "generation_config.json").read_text())["eos_token_id"], [256, 257])

    def test_an_export_prints_nothing_about_other_programs(self):
        job = self.train(transcripts=chats(ROWS)).wait()
        words = ["starling", "--data", NODE["data"], "checkpoint", "export", job.model, "--out", self.out]
        self.assertEqual(subprocess.run(words, capture_output=True, text=True, check=True).stderr, "")
        self.assertIn("export with the format `gguf`", (self.out / "Modelfile").read_text())

    def test_conversations_for_a_model_without_a_template_are_refused_at_submission(self):
        files = {name: content for name, content in EMBEDDED.items() if name != "chat_template.jinja"}
        with self.assertRaisesRegex(starling.Error, "the model has no chat template.*first row-000000"):
            self.train(model=write(self.out, files), tasks=ROWS, reward=correct)


if __name__ == "__main__":
    unittest.main()
