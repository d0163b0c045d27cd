"""What a step costs on the CUDA stub. `starling` must be in PATH, and STARLING_TEST_CUDA_STUB names the stub."""

import json
import os
import subprocess
import time
import unittest

from cuda_cards import ENGINE, EQUIPMENT, STUB
from harness import Node, acceptance, starling
from small_jobs import EMBEDDED, ROWS, Case

COMPLETIONS, TOKENS = 128, 256
STEP = {"groups_per_step": 16, "group_size": 8, "sampling": {"max_tokens": TOKENS}, "staleness_max": 0}


def parity(completions, **_):
    return [number % 2 for number in range(len(completions))]


@acceptance
class Steps(Case):
    def start(self, name, gib, **shape):
        data, model = self.out / "node", self.out / "model"
        for directory in (data / "engine", model, STUB / "engine/home"):
            directory.mkdir(parents=True, exist_ok=True)
        (data / "engine/home").symlink_to(STUB / "engine/home")
        card = {"MIB": gib << 10, "LOG": self.out / "events", "USERS": self.out / "users", "COUNTS_MOVES": 1}
        environment = {**os.environ, "LD_LIBRARY_PATH": str(STUB / "lib"), **{f"CUDA_STUB_{key}": str(it) for key, it in card.items()}}
        (model / "config.json").write_text(json.dumps({**json.loads((EQUIPMENT / f"models/{name}.json").read_text()), **shape}))
        subprocess.run([STUB / "python", EQUIPMENT / "sparse_model.py", model], check=True, env=environment)
        for file in ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja"):
            (model / file).write_bytes(EMBEDDED[file])
        self.node = Node(self, data, "node", "run", *ENGINE, env=environment)
        return {"model": model, "tasks": ROWS, "data": data, **STEP}

    def after_each_step(self, job, count):
        """The differences of `count` between the ends of steps. The job's last step also saves its optimizer."""
        counts = [count() for _ in job][:-1]
        return [after - before for before, after in zip(counts, counts[1:])]

    def test_a_step_of_qwen3_4b_with_lora_moves_under_1_gb_on_a_card_of_24(self):
        def moved():
            time.sleep(0.5)
            counts = [int(file.read_text()) for file in self.out.glob("events.moved-*.bytes")]
            self.assertGreaterEqual(len(counts), 2)
            return sum(counts)

        job = starling.train(**self.start("qwen3-4b", 24), reward=parity, steps=3, trainer={"lora": {"rank": 16}})
        (moved_bytes,) = self.after_each_step(job, moved)
        print(
            f"a step moves {moved_bytes / 1e9:.2f} GB", *(line for line in self.node.log.read_text().splitlines() if "vLLM takes" in line)
        )
        self.assertLess(moved_bytes, 1e9)

    def test_vllm_sleeps_once_in_a_step_of_full_fine_tuning(self):
        def sleeps():
            return (self.out / "events").read_text().count("is_vllm")

        def agent(episode):
            episode.chat(episode.task["prompt"])
            return episode.seed % 2

        keys = self.start("qwen3-0.6b", 8, num_hidden_layers=2)
        job = starling.train(**keys, agent=agent, concurrency=COMPLETIONS, steps=4, trainer={"dtype": "bf16"})
        self.assertEqual(self.after_each_step(job, sleeps), [1, 1])


if __name__ == "__main__":
    unittest.main()
