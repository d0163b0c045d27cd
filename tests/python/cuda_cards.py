"""Whole nodes with vLLM and PyTorch on the CUDA stub. `starling` must be in PATH, and STARLING_TEST_CUDA_STUB names the stub."""

import json
import os
import pathlib
import re
import subprocess
import sys
import time
import unittest

from guest import check_yields
from harness import REPOSITORY, Node, acceptance, until
from small_jobs import EMBEDDED, ROWS, Case, chats

STUB = pathlib.Path(os.environ["STARLING_TEST_CUDA_STUB"])
EQUIPMENT = REPOSITORY / "tests/python/cuda_stub"
# Without CUDA graphs and torch.compile a start takes one minute instead of five, and chooses the same kernels.
ENGINE = ["--engine-python", STUB / "python", "--vllm-flag=--enforce-eager"]
GAME = """
import ctypes, sys
cuda, free = ctypes.CDLL("libcuda.so.1"), ctypes.c_size_t()
cuda.cudaMemGetInfo(ctypes.byref(free), ctypes.byref(ctypes.c_size_t()))
print(cuda.cudaMalloc(ctypes.byref(ctypes.c_void_p()), ctypes.c_size_t(free.value - (100 << 20))), flush=True)
sys.stdin.read()
"""


@acceptance
class Cards(Case):
    def serve(self, capability, driver):
        """Starts what `doctor` promises for the card: a 4-bit Qwen3 of one layer, with room for adapters."""
        data = self.out / f"{capability}-{driver}"
        (data / "engine").mkdir(parents=True)
        (STUB / "engine/home").mkdir(parents=True, exist_ok=True)
        (data / "engine/home").symlink_to(STUB / "engine/home")
        card = {"MIB": 15360, "CAPABILITY": capability, "DRIVER": driver, "LOG": data / "events", "USERS": data / "users"}
        self.environment = {**os.environ, "LD_LIBRARY_PATH": str(STUB / "lib"), **{f"CUDA_STUB_{key}": str(it) for key, it in card.items()}}
        model = self.out / "model"
        if not model.exists():
            model.mkdir()
            config = {**json.loads((EQUIPMENT / "models/qwen3-0.6b.json").read_text()), "num_hidden_layers": 1, "vocab_size": 4096}
            (model / "config.json").write_text(json.dumps(config))
            subprocess.run([STUB / "python", EQUIPMENT / "sparse_model.py", model], check=True, env=self.environment)
            for name in ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja"):
                (model / name).write_bytes(EMBEDDED[name])
        doctor = subprocess.run(["starling", "--data", data, "doctor"], env=self.environment, capture_output=True, text=True, check=False)
        self.assertRegex(doctor.stdout, r"train about [\d.]+B parameters with LoRA")
        logged = {**self.environment, "STARLING_LOG": "info,openraft=error,starling_machine=debug", "VLLM_LOGGING_LEVEL": "DEBUG"}
        node = Node(self, data, "node", "run", *ENGINE, "--model", f"m={model}", "--quantize", "int4", env=logged)
        until(lambda: self.check_log(node) or node.status()["serving"], 900)
        return node

    def check_log(self, node):
        time.sleep(1)
        log = node.log.read_text()
        self.assertIsNone(re.search("started once more|has failed|the trainer fails|this node pauses", log), log[-6000:])

    def check_trainer(self, node):
        self.train(model="m", transcripts=chats(ROWS), trainer={"lora": {"rank": 16}}, data=node.data, node_options=[])
        until(lambda: self.check_log(node) or node.status()["serving"][0]["version"] == 1, 900)

    def check(self, capability, then=lambda node: None):
        for driver in (13000, 13020):
            node = self.serve(capability, driver)
            reply = node.insist("/v1/chat/completions", {"model": "m", "messages": ROWS[0]["prompt"], "max_tokens": 4})
            self.assertEqual(reply["usage"]["completion_tokens"], 4)
            kernels = {*re.findall(r"Using (?:AttentionBackendEnum\.)?(\w+LinearKernel|[A-Z_]{8,})", node.log.read_text())}
            print(capability, driver, node.status()["serving"][0]["numeric_class"], *sorted(kernels), flush=True)
            # The stub loads any kernel, so those that the real machine could not load are named here.
            unusable = {"FLASHINFER"}
            if driver < 13020 and capability >= 90:
                unusable |= {"MarlinLinearKernel", "FLASH_ATTN"} if capability > 90 else {"MarlinLinearKernel"}
            self.assertTrue(len(kernels) >= 2 and not kernels & unusable, kernels)
            if driver == 13020:
                then(node)
            node.stop()

    def test_75(self):
        self.check(75, self.check_trainer)

    def test_86(self):
        self.check(86)

    def test_90(self):
        self.check(90)

    def test_100(self):
        self.check(100)

    def test_120(self):
        self.check(120)

    def test_the_trainer_on_the_newest_card(self):
        """It compiles for minutes on each card. The part `cuda_stub_trainer` has one between the oldest and the newest."""
        self.check_trainer(self.serve(120, 13000))

    def test_the_wheel_has_the_cuda_version_that_the_node_assumes(self):
        (settings,) = STUB.glob("data/engine/env/lib/*/site-packages/vllm/envs.py")
        major, minor = re.search(r'VLLM_MAIN_CUDA_VERSION: str = "(\d+)\.(\d+)"', settings.read_text()).groups()
        source = (REPOSITORY / "node/external/src/vllm/kernels.rs").read_text()
        self.assertIn(f"WHEEL_CUDA: CudaVersion = CudaVersion {{ major: {major}, minor: {minor} }}", source)

    def test_89_and_that_vllm_ends_for_another_program(self):
        def start_game():
            game = subprocess.Popen([sys.executable, "-c", GAME], env=self.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            self.addCleanup(game.communicate)
            self.assertEqual(game.stdout.readline(), b"0\n")

        self.check(89, lambda node: check_yields(node, "--uds", start_game))


if __name__ == "__main__":
    unittest.main()
