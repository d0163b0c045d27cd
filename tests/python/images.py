"""Images through real nodes, vLLM and PyTorch, against transformers. It needs the engines' Python, and `starling` in PATH.

`make test-all` runs `Tiny`, and `make acceptance ONLY="images browser"` the others.
"""

import base64
import collections
import io
import itertools
import json
import os
import pathlib
import random
import re
import shlex
import subprocess
import sys
import tempfile
import unittest
import urllib.request
from unittest import mock

import agentjet_client
import tiny_vision_models
import torch
import transformers
from harness import Node, acceptance, needs, starling, until
from PIL import Image, ImageOps
from starling import _completions, _node

# The trainer then sees the negative of images that are 99 pixels wide, fails to read those of 98, and logs its log-probabilities.
PLANTED = """
def decode(file, pixels_max, honest=decode):
    image = honest(file, pixels_max)
    assert image.width != 98, "planted"
    return ImageOps.invert(image) if image.width == 99 else image

def forward(self, batch, *options, honest=LanguageModel.forward):
    rows = honest(self, batch, *options)
    with tempfile.NamedTemporaryFile("w", suffix=".logprobs", dir="ROOT", delete=False) as log:
        print([batch.targets.tolist(), rows[:, 0].tolist()], file=log)
    return rows

LanguageModel.forward = forward
"""


def picture(seed, size=(96, 64), kind="PNG", mode="RGB", **options):
    file, pixels = io.BytesIO(), random.Random(seed).randbytes(4 * len(mode))
    Image.frombytes(mode, (2, 2), pixels).resize(size).save(file, kind, **options)
    return file.getvalue()


def url(file):
    return f"data:image/png;base64,{base64.b64encode(file).decode()}"


def shown(file, text="What is it?", api="chat/completions"):
    image = {
        "chat/completions": {"type": "image_url", "image_url": {"url": url(file)}},
        "responses": {"type": "input_image", "image_url": url(file), "detail": "auto"},
        "messages": {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": url(file).split(",")[1]}},
    }[api]
    return {"role": "user", "content": [image, {"type": "input_text" if api == "responses" else "text", "text": text}]}


def received_bytes(node):
    api = node.control_api()
    request = urllib.request.Request(f"{api['http']}/metrics", headers={"Authorization": f"Bearer {api['token']}"})
    with urllib.request.urlopen(request) as page:
        return int(re.search(rb"^starling_image_received_bytes_total (\d+)", page.read(), re.MULTILINE)[1])


def memory_bytes(node):
    return int(re.search(r"RssAnon:\s*(\d+)", pathlib.Path(f"/proc/{node.process.pid}/status").read_text())[1]) << 10


class Episode:
    def __init__(self, node):
        self.node, self.messages = node, []
        self.lease = until(lambda: node.request("/v1/episodes", {"model": "m", "brings_task": True}), 600)

    def say(self, message, api="chat/completions", **fields):
        messages = [*self.messages, message]
        body = {"input": messages} if api == "responses" else {"messages": messages, "max_tokens": 6}
        reply = self.node.request(f"/v1/{api}", {"model": "m", **body, **fields}, self.lease["api_key"])
        answer = reply["choices"][0]["message"] if "choices" in reply else {"role": "assistant", "content": reply.get("content")}
        self.messages = [*messages, *reply.get("output", [answer])]
        return self

    def end(self, reward, task):
        return self.node.request(f"/v1/episodes/{self.lease['episode']}/end", {"reward": reward, "task_id": task}, self.lease["api_key"])


class Case(unittest.TestCase):
    def setUp(self):
        self.root, self.steps = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory())), itertools.count(1)
        torch.set_num_threads(1)

    def start(self, model, *options, keys="", processor="{}"):
        python = self.root / "python"
        (self.root / "planted.py").write_text(PLANTED.replace("ROOT", str(self.root)))
        file = '"${1%/*}/vision_tower.py"'
        plant = f'case "$1" in */main.py) grep -q planted {file} || cat {self.root}/planted.py >>{file} ;; esac'
        python.write_text(f'#!/bin/sh\n{plant}\nexec {shlex.quote(sys.executable)} "$@"\n')
        python.chmod(0o700)
        self.engine = ["--role", "server", "--engine-python", str(python), "--engine-dtype", "f32"]
        self.engine += ["--cache-memory", "256MiB"]
        self.server = Node(self, self.root / "server", "node", "run", *self.engine, *options)
        self.addCleanup(lambda: print(*re.findall(r".* (?:WARN|ERROR) .*(?:\n(?!\d{4}-).*)*", self.server.log.read_text()), sep="\n"))
        ticket = self.server.command("ticket")["ticket"]
        self.witness = Node(self, self.root / "witness", "join", ticket, "--role", "witness")
        self.client = Node(self, self.root / "client", "join", ticket, "--role", "client", "--trust-strangers")
        (self.root / "job.toml").write_text(
            f"name = 'j'\nseed = 1\nsteps = 99\ntasks = 'callers'\ngroups_per_step = 1\ngroup_size = 8\nstaleness_max = 0\n"
            f"model = {{ name = 'm', path = '{model}', image_processor = {processor} }}\nsampling.max_tokens = 6\n"
            f"trainer = {{ lora.rank = 4, learning_rate = 1e-3, dtype = 'f32' }}\n{keys}"
        )
        self.job = self.server.command("job", "submit", str(self.root / "job.toml"))["job"]
        self.assertTrue(until(lambda: self.server.request("/starling/v1/status")["serving"], 600)[0]["takes_images"])

    def step(self, play):
        """The rollouts and the metrics of a step, each of whose eight episodes `play` makes from its number."""
        step = next(self.steps)
        ids = [play(Episode(self.client), number).end(number, f"task-{step}")["rollout"] for number in range(8)]
        metrics = until(lambda: self.server.request(f"/starling/v1/steps/m?from={step}")["steps"], 600)[0]["metrics"]
        rollouts = [self.server.request(f"/starling/v1/rollouts/{own}")["rollout"] for own in ids]
        differences = self.differences(rollouts[metrics["images"]["left_out"] :])
        metrics.update(nats=max(differences), mean_nats=sum(differences) / len(differences))
        print("sampler and trainer differ by {mean_nats:.1e} nats, at most {nats:.1e}; {images}".format(**metrics), flush=True)
        return rollouts, metrics

    def differences(self, rollouts):
        """For each sampled token, the distance to the nearest log-probability that the trainer gave this token in the step."""
        trained = collections.defaultdict(list)
        for log in self.root.glob("*.logprobs"):
            for token, logprob in zip(*json.loads(log.read_text())):
                trained[token].append(logprob)
            log.unlink()
        columns = (zip(it["tokens"], it["behaviour_logprobs"], it["loss_mask"]) for rollout in rollouts for it in rollout["timelines"])
        return [min(abs(own - other) for other in trained[token]) for token, own, is_sampled in itertools.chain(*columns) if is_sampled]

    def agrees(self, continues=True):
        """Two turns with an image each through each API, beside text alone: first without adapters, and then with them."""
        turned = Image.Exif()
        turned[0x112] = 6
        files = [picture(1), picture(2), picture(3, kind="JPEG", exif=turned), picture(4, (64, 160), "WEBP", "RGBA")]
        apis = ["chat/completions", "responses", "messages"]

        def play(episode, number):
            if number == 7:
                return episode.say({"role": "user", "content": "No picture."})
            api = apis[number % 3]
            return episode.say(shown(files[number % 2], api=api), api).say(shown(files[2 + number // 4], "And this?", api), api)

        for encoded in (4, 0):
            export = self.root / f"export-{encoded}"
            self.server.command("checkpoint", "export", "m", "--dtype", "f32", "--out", str(export))
            rollouts, metrics = self.step(play)
            self.assertEqual(metrics["images"], {"distinct": 4, "encoded": encoded, "left_out": 0, "cause": None})
            self.assertTrue(metrics["nats"] < 1e-3 and metrics["grad_norm"] > 0, metrics)
            self.matches_transformers(export, rollouts[0], files[0])
            # A random model writes a placeholder now and then.
            placeholder = json.loads((export / "config.json").read_text())["image_token_id"]
            for timelines in (rollout["timelines"] for rollout in rollouts if continues):
                sampled = [token for it in timelines for token in itertools.compress(it["tokens"], it["loss_mask"])]
                self.assertTrue(len(timelines) == 1 or placeholder in sampled, metrics["fork_causes"])
        self.assertEqual([received_bytes(self.server), received_bytes(self.witness)], [sum(map(len, files))] * 2)

    def agrees_on_sampled_placeholders(self):
        config = json.loads((self.root / "model/config.json").read_text())
        bias = {config[key]: 50 for key in ("image_token_id", "video_token_id", "audio_token_id") if key in config}
        messages = [shown(picture(1)), {"role": "user", "content": "No picture."}]
        rollouts, metrics = self.step(lambda episode, number: episode.say(messages[number % 2], logit_bias=bias))
        self.assertTrue(all(rollout["timelines"][0]["tokens"][-2] in bias for rollout in rollouts))
        self.assertLess(metrics["nats"], 1e-3)

    def matches_transformers(self, export, rollout, file):
        processor, turn = transformers.AutoProcessor.from_pretrained(export), rollout["turns"][0]
        model = transformers.AutoModelForImageTextToText.from_pretrained(export, dtype=torch.float32)
        parts = [{"type": "image", "image": Image.open(io.BytesIO(file))}, {"type": "text", "text": "What is it?"}]
        options = dict(add_generation_prompt=True, tokenize=True, return_dict=True, return_tensors="pt")
        inputs = processor.apply_chat_template([{"role": "user", "content": parts}], **options)
        timeline, at = rollout["timelines"][turn["timeline"]], turn["prompt_len"]
        self.assertEqual(inputs["input_ids"][0].tolist(), timeline["tokens"][:at])
        with torch.no_grad():
            expected = model(**inputs).logits[0, -1].log_softmax(-1)[timeline["tokens"][at]]
        self.assertAlmostEqual(expected.item(), timeline["behaviour_logprobs"][at], delta=1e-3)

    def notices_planted_images(self):
        def play(episode, number):
            Image.new("RGB", (99 if number else 98, 64), "red").save(file := io.BytesIO(), "PNG")
            return episode.say(shown(file.getvalue(), "Which colour is this?"))

        _, metrics = self.step(play)
        self.assertGreater(metrics["mean_nats"], 0.1)
        self.assertEqual((metrics["images"]["left_out"], metrics["images"]["cause"][-7:]), (1, "planted"))


@needs("engines")
class Tiny(Case):
    def test_a_job(self):
        model = tiny_vision_models.write(self.root / "model", "idefics3")
        self.start(model)
        self.agrees()
        self.takes_bad_input(json.loads((model / "config.json").read_text())["image_token_id"])
        self.notices_planted_images()
        self.assertNotIn("is restarted", self.server.log.read_text())
        self.server.command("job", "stop", self.job)
        self.trains_on_rows()
        self.trains_on_images_of_tools()
        self.trains_through_agentjet()

    def takes_bad_input(self, placeholder):
        with self.assertRaisesRegex(_node.Refused, "wrong checksum in the chunk at byte 33"):
            self.client.request("/v1/chat/completions", {"model": "m", "messages": [shown(picture(6)[:60] + bytes(9) + picture(6)[69:])]})
        # The tokens of the first size are known, so that image is first decoded for the completion.
        for size, field in [((96, 64), "`messages`"), ((50, 50), r"`messages\[0\].content\[0\]`")] * 6:
            # A header without pixel data passes the gateway's checks.
            file = picture(6, size)
            with self.assertRaisesRegex(_node.Refused, f"{field}: vLLM refuses an image") as refusal:
                self.client.request("/v1/chat/completions", {"model": "m", "messages": [shown(file[:33] + file[-12:])]})
            self.assertEqual(refusal.exception.status, 400)

        def play(episode, number):
            episode.say(shown(picture(1), "<image>"), logit_bias={placeholder: 100})
            return episode.say(shown(picture(2)) if number % 2 else {"role": "user", "content": "<image>"})

        _, metrics = self.step(play)
        self.assertTrue(metrics["nats"] < 1e-3 and metrics["images"]["left_out"] == 0 and metrics["tokens_shared"], metrics)

    def trains_on_rows(self):
        image, sizes = Image.open(io.BytesIO(picture(7))), []
        parts = [{"type": "text", "text": "Compare"}, {"type": "image", "text": None}, {"type": "image", "text": None}]
        rows = [{"prompt": [{"role": "user", "content": "What?"}], "image": image}]
        rows.append({"prompt": [{"role": "user", "content": parts}], "images": [ImageOps.flip(image), {"bytes": picture(8), "path": None}]})

        turned = Image.Exif()
        turned[0x112] = 6
        # Noise would take 34 MiB as a PNG file.
        Image.frombytes("RGB", (4000, 3000), random.Random(0).randbytes(36_000_000)).save(self.root / "photo.jpg", exif=turned)
        rows.append({"prompt": [{"role": "User", "content": "See <image> here"}], "image": Image.open(self.root / "photo.jpg")})

        def reward(prompts, **_):
            sizes.extend(part["image"].size for part in prompts[0][0]["content"] if part["type"] == "image")
            return range(len(prompts))

        keys = dict(groups_per_step=3, group_size=2, sampling={"max_tokens": 2}, data=self.server.data)
        starling.train(model="m", tasks=rows, reward=reward, steps=1, **keys).wait()
        metrics = self.server.request("/starling/v1/steps/m")["steps"][-1]["metrics"]
        self.assertEqual((set(sizes), metrics["images"]["encoded"]), ({(96, 64), (3000, 4000)}, 4))
        self.assertLess(metrics["mismatch_kl"], 1e-4)

    def trains_on_images_of_tools(self):
        def look():
            """Looks."""
            return [{"type": "image", "image": Image.open(io.BytesIO(picture(7)))}]

        def reward(completions, **_):
            sizes.extend(messages[1]["content"][0]["image"].size for messages in completions)
            return range(len(completions))

        def post(*arguments, real=_completions._post, **fields):
            is_first = len(fields["messages"]) == 1
            more = {"tool_choice": "required", "parallel_tool_calls": False} if is_first else {"max_tokens": 2}
            return real(*arguments, **fields, **more)

        sizes = []
        keys = dict(tasks=[{"prompt": [{"role": "user", "content": "What?"}]}], groups_per_step=1, group_size=2, data=self.server.data)
        with mock.patch.object(_completions, "_post", post):
            starling.train(model="m", tools=[look], reward=reward, steps=1, **keys).wait()
        metrics = self.server.request("/starling/v1/steps/m")["steps"][-1]["metrics"]
        self.assertEqual((set(sizes), metrics["images"]["encoded"]), ({(96, 64)}, 1))

    def trains_through_agentjet(self):
        client = agentjet_client.Client(json.loads((self.server.data / "node.json").read_text())["http"])
        settings = {"model": {"path": "m"}, "data": {"train_batch_size": 1}, "rollout": {"num_repeat": 2}, "lora": {"lora_rank": 4}}
        client.post("sync_train_config", {"yaml_as_string": json.dumps({"ajet": settings})})
        client.post("start_engine", {})
        for reward in (0, 1):
            claimed, before = client.begin(task="t"), client.step()
            self.assertEqual(client.chat(claimed, shown(picture(9))["content"])[0], 200)
            client.end(claimed, "t", reward)
        until(lambda: client.step() > before, 600)
        self.assertEqual(self.server.request("/starling/v1/steps/m")["steps"][-1]["metrics"]["images"]["encoded"], 1)


@acceptance
class Acceptance(Case):
    def test_smolvlm(self):
        self.start(os.environ["STARLING_TEST_SMOLVLM"], processor="{ do_image_splitting = false, size.longest_edge = 512 }")
        self.agrees()
        self.notices_planted_images()
        self.assertNotIn("lacks memory for its plan", self.server.log.read_text())

    def test_qwen3_5_on_two_ranks(self):
        self.start(tiny_vision_models.write(self.root / "model", "qwen3_5"), "--train-gpus", "2")
        self.agrees(continues=False)
        self.agrees_on_sampled_placeholders()

    def test_gemma4_on_two_ranks(self):
        self.start(tiny_vision_models.write(self.root / "model", "gemma4"), "--train-gpus", "2")
        self.agrees(continues=False)
        self.agrees_on_sampled_placeholders()

    def test_an_untrusted_client(self):
        self.start(tiny_vision_models.write(self.root / "model", "idefics3"), keys="strangers = 'trusted'")
        self.client = Node(self, self.root / "stranger", "join", self.server.command("ticket", "--strangers")["ticket"], "--role", "client")
        _, metrics = self.step(lambda episode, number: episode.say(shown(picture(number))))
        self.assertTrue(metrics["images"]["encoded"] == 8 and metrics["nats"] < 1e-3)

    def test_fifty_screenshots_and_a_volunteer(self):
        self.start(tiny_vision_models.write(self.root / "model", "idefics3"), keys="strangers = 'checked'")
        nodes, files = [self.client, self.server, self.witness], [io.BytesIO() for _ in range(50)]
        for seed, file in enumerate(files):
            Image.frombytes("RGB", (400, 250), random.Random(seed).randbytes(300_000)).save(file, "PNG")
        before = peaks = [memory_bytes(node) for node in nodes]

        def play(episode, number):
            nonlocal peaks
            for file in files[: 1 if number else None]:
                episode.say(shown(file.getvalue(), "Next"))
                peaks = [max(peak, memory_bytes(node)) for peak, node in zip(peaks, nodes)]
            return episode

        (rollouts, metrics), distinct = self.step(play), sum(file.tell() for file in files)
        growth = [(peak - first) / 1e6 for peak, first in zip(peaks, before)]
        print(f"{distinct / 1e6:.0f} MB of images, sent to the gateway as {distinct * 25.5 / 1e6:.0f}; the nodes grew by {growth} MB")
        self.assertEqual((len(rollouts[0]["turns"]), metrics["images"]["encoded"]), (50, 50))
        self.assertEqual([received_bytes(node) for node in nodes], [0, distinct, distinct])
        self.assertTrue(max(growth) * 1e6 < 10 * distinct and metrics["nats"] < 1e-3)

        volunteer = Node(self, self.root / "volunteer", "join", self.server.command("ticket", "--strangers")["ticket"], *self.engine)
        until(lambda: volunteer.request("/starling/v1/status")["serving"], 600)
        given = []
        while len(given) < 3:
            given += self.step(lambda episode, number: episode.say(shown(picture(number))))[1]["volunteers"].values()
        print("the volunteer:", given)
        self.assertTrue(received_bytes(volunteer) and sum(it["trained"] for it in given) and not any(it["refused"] for it in given))


@acceptance
class Browser(Case):
    def test_the_example_learns_from_screenshots(self):
        repository, out = pathlib.Path(__file__).parents[2], self.root / "export"
        words = [os.environ["STARLING_TEST_PYTHON_PLAYWRIGHT"], repository / "examples/python/browser.py", "--out", out, "--threads", "1"]
        words += ["--model", os.environ["STARLING_TEST_SMOLVLM"], "--engine-python", sys.executable, "--engine-dtype", "f32"]
        env = {**os.environ, "PYTHONPATH": str(repository / "python"), "STARLING_DATA": str(self.root / "node")}
        print(said := subprocess.check_output(words, env=env, text=True))
        self.assertEqual(transformers.AutoProcessor.from_pretrained(out).image_processor.size["longest_edge"], 512)
        self.assertGreaterEqual(sum(map(float, re.findall(r"reward (\S+)", said)[12:16])) / 4, 0.8)
        self.assertGreaterEqual(float(re.search(r"gain (\S+)", said)[1]), 0.2)


if __name__ == "__main__":
    unittest.main()
