"""Starling against TRL, `datasets`, transformers and PEFT themselves, which must be importable. `starling` must be in PATH."""

import base64
import collections
import itertools
import json
import pathlib
import random
import sys
import unittest

from harness import REPOSITORY, _node, acceptance, starling

# It points the libraries to the stand-in for the Hub, so it comes before them.
from small_jobs import EMBEDDED, NODE, ROWS, Case, chats, command

# isort: split
import dataset_layouts
import datasets
import peft
import pyarrow as pa
import pyarrow.parquet as pq
import tokenizers
import torch
import transformers as hf
import trl
from PIL import Image
from scores import trained
from sources import BASE_MODEL, write
from starling import _images, _rows

ON_CPU = {"use_cpu": True, "bf16": False, "report_to": []}
datasets.disable_progress_bars()


@acceptance
class Grpo(Case):
    def test_calls_and_advantages_are_those_of_grpo_trainer(self):
        def majority(completion_ids, trainer_state, log_metric, log_extra, **others):
            calls.append({"completion_ids": completion_ids, **others})
            votes = collections.Counter(ids[0] for ids in completion_ids)
            return [None if sum(ids) % 3 == 0 else -votes[ids[0]] for ids in completion_ids]

        def above_least(completion_ids, **kwargs):
            return [None if sum(ids) % 2 == 0 else sum(ids) - min(map(sum, completion_ids)) for ids in completion_ids]

        def replay(prompts, trainer):
            return {"prompt_ids": [[1]] * len(prompts), "completion_ids": ours["completion_ids"], "logprobs": None}

        model, functions, weights = write(self.out, EMBEDDED), [majority, above_least], [1, 0.1]
        differences, unscored = [], 0
        for prompt in (lambda row: row["prompt"], lambda row: f"<|user|>{row['prompt'][0]['content']}<|end|><|assistant|>"):
            rows = {str(i): {**row, "id": str(i), "prompt": prompt(row), "more": {"a": [0.1, None]}} for i, row in enumerate(ROWS[:16])}
            calls = []
            keys = {"group_size": 6, "groups_per_step": 16, "staleness_max": 0, "sampling": {"max_tokens": 5, "temperature": 2}}
            job = self.train(model=model, tasks=rows.values(), reward=functions, reward_weights=weights, concurrency=2, **keys).wait()
            rollouts = trained(job)
            config = trl.GRPOConfig(self.out / "trl", num_generations=6, per_device_train_batch_size=6, reward_weights=weights, **ON_CPU)
            data = datasets.Dataset.from_list(list(rows.values()))
            trainer = trl.GRPOTrainer(str(model), functions, config, data, rollout_func=replay)
            trainer.model.train()
            self.assertEqual(len(calls), 16)
            for ours in list(calls):
                scored = trainer._generate_and_score_completions([data[int(ours["id"][0])] for _ in range(6)])
                self.assertEqual(ours, calls[-1])
                theirs = dict(zip(map(tuple, ours["completion_ids"]), scored["advantages"].tolist()))
                for rollout, advantage in rollouts:
                    if rollout["task"]["id"] == ours["id"][0]:
                        sampled = rollout["timelines"][0]["tokens"][rollout["turns"][0]["prompt_len"] :]
                        differences.append(abs(advantage - theirs[tuple(sampled)]))
                        unscored += rollout["unscored"]
        print(f"{len(differences)} advantages, {unscored} of them unscored, differ by at most {max(differences):.1e}")
        self.assertTrue(len(differences) == 192 and unscored > 0 and max(differences) < 1e-5)


def arrow_column(draw, depth):
    """A random Arrow type that JSON can express, and a function that draws one of its values."""

    def text():
        return "".join(draw.choices('a"\\\n\0 ü😀{1', k=draw.randrange(6)))

    def integers(bits, is_signed):
        low = -(1 << bits - 1) * is_signed
        return getattr(pa, f"{'' if is_signed else 'u'}int{bits}")(), lambda: low + draw.choice([0, 2**bits - 1, draw.getrandbits(bits)])

    def some(value):
        return [value() for _ in range(draw.randrange(3))]

    kinds = [(pa.bool_(), lambda: draw.random() < 0.5), (pa.null(), lambda: None)]
    kinds += [integers(bits, is_signed) for bits in (8, 16, 32, 64) for is_signed in (False, True)]
    kinds += [(pa.float16(), draw.random), (pa.float32(), draw.random), (pa.float64(), lambda: -(10 ** draw.uniform(-300, 300)))]
    kinds += [(kind, text) for kind in (pa.string(), pa.large_string(), pa.dictionary(pa.int32(), pa.string()))]
    if depth and draw.random() < 0.6:
        (a, of_a), (b, of_b) = arrow_column(draw, depth - 1), arrow_column(draw, depth - 1)
        kinds = [(kind(a), lambda: some(of_a)) for kind in (pa.list_, pa.large_list)]
        kinds += [(pa.list_(a, 2), lambda: [of_a(), of_a()]), (pa.struct({"a": a, "b c": b}), lambda: {"a": of_a(), "b c": of_b()})]
        kinds += [(pa.map_(pa.string(), a), lambda: list({text(): value for value in some(of_a)}.items()))]
    kind, value = draw.choice(kinds)
    return kind, lambda: None if draw.random() < 0.15 else value()


@acceptance
class Datasets(Case):
    def arriving(self, file, count):
        rows = {}

        def agent(episode):
            name = episode.task.pop("id")
            rows[name] = episode.task
            return 0

        self.train(tasks=file, heldout=file, agent=agent, steps=0, evaluate={"at_start": True, "samples": count}).wait()
        return [row for _, row in sorted(rows.items())]

    def test_the_expected_rows_of_the_layouts_are_those_of_load_dataset(self):
        for number, (files, subset, split, expected) in enumerate(dataset_layouts.cases()):
            with self.subTest(list(files)):
                folder = write(self.out / f"layout{number}", files)
                self.assertEqual(list(datasets.load_dataset(str(folder), subset, split=split)["prompt"]), expected)

    def test_an_image_column_gives_the_prompts_of_trl(self):
        images = [Image.new("RGB", (3, 2), colour) for colour in ("red", "blue")]
        parts = [{"type": "image"}, {"type": "text", "text": "or"}, {"type": "image"}]

        def shown(prompt):
            return [part["image"].tobytes() if part["type"] == "image" else part["text"] for part in prompt[0]["content"]]

        for content, column in [("Which?", {"images": images}), ("What?", {"image": images[0]}), (parts, {"images": images})]:
            rows = datasets.Dataset.from_list([{"prompt": [{"role": "user", "content": content}], **column}])
            expected = trl.prepare_multimodal_messages(rows[0]["prompt"], column.get("images", images[:1]))
            rows.to_parquet(self.out / "images.parquet")
            for source in (rows, self.out / "images.parquet"):
                (task,) = self.arriving(source, 1)
                self.assertEqual(shown(_images.decoded(_images.placed(task["prompt"], _images.of_task(task)))), shown(expected))

    def test_generated_arrow_values_arrive_as_they_are(self):
        self.out.mkdir()
        for seed in range(20):
            draw, file = random.Random(seed), self.out / f"{seed}.parquet"
            columns = [arrow_column(draw, 3) for _ in range(49)]
            # pyarrow cannot write this type inside others.
            columns.append((pa.string_view(), lambda draw=draw: "ü" * draw.randrange(20)))
            table = pa.table({f"c{i}": pa.array([value() for _ in range(20)], kind) for i, (kind, value) in enumerate(columns)})
            pq.write_table(table, file, compression=draw.choice(["zstd", "snappy", "gzip"]), data_page_version=draw.choice(["1.0", "2.0"]))
            for ours, theirs in zip(self.arriving(file, 20), table.to_pylist(maps_as_pydicts="strict"), strict=True):
                for name, value in theirs.items():
                    self.assertEqual(repr(ours[name]), repr(value), f"seed {seed}, {table.schema.field(name)}")

    def test_json_columns_arrive_decoded_at_any_depth(self):
        values = ["Ulm", 7, {"a": [1, "b"]}, [None, 0.5], True]
        kind = datasets.Json()
        features = datasets.Features({"top": kind, "listed": datasets.List(kind), "deep": datasets.List({"in": kind})})
        data = datasets.Dataset.from_list([{"top": it, "listed": values, "deep": [{"in": it}]} for it in values], features)
        data.to_parquet(self.out / "rows.parquet")
        self.assertEqual(self.arriving(self.out / "rows.parquet", len(values)), list(data))


def say(role, content, **more):
    return {"role": role, "content": content, **more}


ASKED, ANSWER = say("user", "Is the sky blue?"), say("assistant", "The sky is blue.")
CALL = say("assistant", "", tool_calls=[{"type": "function", "function": {"name": "look", "arguments": {"at": "sky"}}}])
PARAMETERS = {"type": "object", "properties": {"at": {"type": "string"}}}
TOOLS = [{"type": "function", "function": {"name": "look", "description": "Looks.", "parameters": PARAMETERS}}]
FORMATS = {
    "messages": {"messages": [say("system", "Be brief."), ASKED, ANSWER]},
    "turns": {"messages": [ASKED, ANSWER] * 6},
    "tools": {"messages": [ASKED, CALL, say("tool", "blue"), ANSWER], "tools": json.dumps(TOOLS)},
    "sharegpt": {"conversations": [{"from": "user", "value": "Blue?"}, {"from": "assistant", "value": "Yes."}]},
    "sharegpt roles": {"conversations": [{"from": "human", "value": "Blue?"}, {"from": "gpt", "value": "Yes."}]},
    "completion": {"prompt": [ASKED, ANSWER, ASKED], "completion": [ANSWER]},
    "completion with a call": {"prompt": [ASKED], "completion": [CALL], "tools": TOOLS},
    "reasoning": {"prompt": [ASKED], "completion": [say("assistant", "<think>\nLook up.\n</think>\n\nYes.")]},
    "variables": {"prompt": [ASKED], "completion": [ANSWER], "chat_template_kwargs": {"enable_thinking": False}},
    "texts": {"prompt": "The sky is", "completion": " blue."},
    "texts that merge": {"prompt": "The sky is ", "completion": "blue."},
}
# TRL's copies of published templates, with their end token and other special tokens.
TEMPLATES = {
    "qwen2_5": "<|im_end|> <|im_start|>",
    "qwen3": "<|im_end|> <|im_start|>",
    "llama3_1": "<|eot_id|> <|start_header_id|> <|end_header_id|> <|eom_id|>",
    "gemma3": "<end_of_turn> <start_of_turn>",
}


@acceptance
class Sft(Case):
    def model(self, template, specials):
        bpe = tokenizers.ByteLevelBPETokenizer()
        # As in these families' tokenizers, and unlike in GPT-2's, line breaks do not depend on the word after them.
        split = tokenizers.pre_tokenizers
        lines = split.Split(tokenizers.Regex(r"\n+"), "isolated")
        bpe.pre_tokenizer = split.Sequence([lines, split.ByteLevel(add_prefix_space=False)])
        bpe.train_from_iterator([json.dumps(FORMATS), "\n\n"] * 2, 500, special_tokens=["<s>", *specials], show_progress=False)
        if "llama" in template:
            bpe.post_processor = tokenizers.processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 0)])
        tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=bpe._tokenizer, bos_token="<s>", eos_token=specials[0])
        tokenizer.chat_template = (pathlib.Path(trl.__file__).parent / f"chat_templates/{template}.jinja").read_text()
        tokenizer.save_pretrained(self.out / template)
        sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 1}
        hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=512, bos_token_id=0, eos_token_id=1, **sizes)).save_pretrained(self.out / template)
        return str(self.out / template), tokenizer

    def test_each_format_trains_the_tokens_of_sft_trainer_or_the_difference_is_reported(self):
        outcomes = collections.Counter()
        for template, specials in TEMPLATES.items():
            model, tokenizer = self.model(template, specials.split())
            for name, row in FORMATS.items():
                with self.subTest(template=template, format=name):
                    outcomes[self.compare(model, tokenizer, row)] += 1
        print(dict(outcomes))
        self.assertGreater(outcomes["equal"], 2 * len(TEMPLATES))

    def compare(self, model, tokenizer, row):
        (ours,) = starling.preview(model=model, transcripts=[row], **NODE).sets
        spans = ours["first_rows"][0]["sequences"][-1]
        tokens = [(token, span["trained"]) for span in spans for token in span["tokens"]]
        reported = {key: any(key in it for it in ours["unlike_trl"]) for key in ("assistant_only_loss", "after a stop token")}
        if len(ours["unlike_trl"]) > sum(reported.values()):
            return "other tokens reported"
        config = trl.SFTConfig(self.out / "trl", max_length=None, **ON_CPU)
        (prepared,) = trl.SFTTrainer(model, config, train_dataset=datasets.Dataset.from_list([row])).train_dataset
        theirs = [(token, label != -100) for token, label in zip(prepared["input_ids"], prepared["labels"])]
        if reported["after a stop token"]:
            self.assertEqual(tokenizer.decode(theirs.pop()[0]), "\n")
        self.assertEqual([token for token, _ in tokens], [token for token, _ in theirs])
        if not reported["assistant_only_loss"]:
            self.assertEqual(tokens, theirs)
        return "equal but for the reported mask" if any(reported.values()) else "equal"


@acceptance
class Exports(Case):
    def stage(self, kind, name, path):
        """Runs one stage, and returns the model's name with its exports."""
        model = {"name": name, "path": path} if path else name
        keys = {"tasks": ROWS, "reward": lambda completion_ids, **_: list(map(sum, completion_ids)), "steps": 2, "group_size": 8}
        trainer = {"learning_rate": 2e-4} if kind == "full" else {"learning_rate": 2e-3, "lora": {"rank": 4}}
        out = self.out / f"{name}-{bool(path)}"
        if kind == "adapter":
            base = path or str(self.out / f"{name}-True/whole")
            config = peft.LoraConfig(r=4, lora_alpha=0.2, target_modules=["q_proj", "down_proj"], init_lora_weights=False)
            peft.get_peft_model(hf.AutoModelForCausalLM.from_pretrained(base), config).save_pretrained(out / "peft")
            job = self.train(model={"name": name if path else f"{name}-2", "path": out / "peft"}, **keys)
            job.stop()
            # A job that is stopped before it starts has no step 0.
            command("checkpoint", "export", job.model, "--out", out / "whole")
            return job.model, [out / "whole"]
        transcripts = chats(ROWS[:48]) if kind == "warm" else None
        job = self.train(model=model, transcripts=transcripts, trainer=trainer, **keys)
        self.assertGreater(sum(step.metrics["train/trained_tokens"] for step in job), 0)
        return name, [job.export(out / "whole"), *([job.export(out / "adapter", adapter=True)] if "lora" in trainer else [])]

    def difference(self, name, folder):
        loader = peft.AutoPeftModelForCausalLM if folder.name == "adapter" else hf.AutoModelForCausalLM
        model, tokenizer, worst = loader.from_pretrained(folder), hf.AutoTokenizer.from_pretrained(folder), 0
        for row in ROWS[::40]:
            request = {"model": name, "messages": row["prompt"], "temperature": 0, "max_tokens": 20}
            response = _node.Node(NODE["data"], ()).request("/v1/chat/completions", {**request, "logprobs": True, "return_token_ids": True})
            (choice,) = response["choices"]
            prompt = tokenizer.apply_chat_template(row["prompt"], add_generation_prompt=True, return_tensors="pt")["input_ids"]
            made = model.generate(input_ids=prompt, max_new_tokens=20, output_logits=True, return_dict_in_generate=True)
            self.assertEqual(made.sequences[0].tolist(), response["prompt_token_ids"] + choice["token_ids"])
            self.assertEqual(choice["finish_reason"], "stop")
            for logits, token, ours in zip(made.logits, choice["token_ids"], choice["logprobs"]["content"]):
                worst = max(worst, abs(logits[0].log_softmax(-1)[token].item() - ours["logprob"]))
        return worst

    def test_every_chain_of_two_stages_exports_the_model_of_the_node(self):
        torch.manual_seed(0)
        bases, differences = [self.publish(), self.publish("-base", **BASE_MODEL)], []
        for base, *chain in itertools.product(bases, *[["adapter", "warm", "lora", "full"]] * 2):
            name = "-".join([*chain, str(bases.index(base))])
            with self.subTest(name):
                for kind, path in zip(chain, (base, None)):
                    name, exports = self.stage(kind, name, path)
                    differences += [self.difference(name, folder) for folder in exports]
                    self.assertLess(max(differences[-len(exports) :]), 1e-3)
                starling.drop_model(name, **NODE)
        print(f"{len(differences)} exports differ from the node by at most {max(differences):.1e} nats")


@acceptance
class Photos(Case):
    def test_the_model_and_the_reward_get_the_pixels_of_datasets(self):
        sys.path.append(str(REPOSITORY / "node/external/src/torch/worker"))
        from vllm.multimodal.media.image import ImageMediaIO

        from vision_tower import decode

        self.out.mkdir()
        picture = Image.frombytes("RGB", (64, 32), random.Random(0).randbytes(64 * 32 * 3))
        for orientation, ending in itertools.product(range(1, 9), ["jpg", "png", "webp", "tiff"]):
            exif = Image.Exif()
            exif[0x112] = orientation
            file = self.out / f"{orientation}.{ending}"
            picture.save(file, exif=exif)
            dataset = datasets.Dataset.from_list([{"image": Image.open(file)}])
            expected = dataset[0]["image"]
            forms = [Image.open(file), expected, {"bytes": file.read_bytes(), "path": None}]
            for rows in [dataset, dataset.to_iterable_dataset(), *([{"image": image}] for image in forms)]:
                _rows.write_rows(rows, self.out / "rows.jsonl", "tasks", False)
                image = json.loads((self.out / "rows.jsonl").read_text())["image"]
                sent = base64.b64decode(image["bytes"])
                self.assertTrue(rows is not dataset or ending == "tiff" or sent == file.read_bytes())
                for seen in (_images.decoded(image), decode(sent, 10**6), ImageMediaIO().load_bytes(sent).media):
                    self.assertTrue((seen.size, seen.tobytes()) == (expected.size, expected.tobytes()), (file.name, rows))

        edited = Image.open(self.out / "1.jpg")
        edited.putpixel((0, 0), (1, 2, 3))
        self.assertEqual(_images.decoded(_images.encoded(edited, self.fail)).getpixel((0, 0)), (1, 2, 3))

    def test_a_study_finds_shared_rows_in_data_frames_and_saved_datasets(self):
        self.out.mkdir()
        dataset = datasets.Dataset.from_list([{"prompt": "é/", "weight": 1 / 3}])
        dataset.to_json(self.out / "test.json")
        sets = {"tasks": dataset.to_pandas(), "heldout": ROWS, "test": self.out / "test.json"}
        with self.assertRaisesRegex(starling.Error, "got 1 that `tasks` has too"):
            starling.study(self.out, model="starling-byte", reward=len, steps=1, budget=1, **sets)


if __name__ == "__main__":
    unittest.main()
