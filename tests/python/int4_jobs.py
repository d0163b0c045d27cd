"""Jobs on a 4-bit base of the embedded model, and their exports. `starling` must be in PATH."""

import functools
import hashlib
import http.server
import json
import os
import subprocess
import tarfile
import threading
import unittest

from harness import REPOSITORY, needs, starling
from servers import llama_server, post
from small_jobs import EMBEDDED, NODE, ROWS, Case, chats, command, correct, weights
from starling import _node

PATH = REPOSITORY / "node/embedded"
SEVENS = chats(ROWS, lambda _: "77")
QUESTION = {"messages": ROWS[0]["prompt"], "temperature": 0, "max_tokens": 5, "logprobs": True}


def lora(rank, **keys):
    return {"lora": {"rank": rank}, **keys}


def answer(model):
    choice = _node.Node(NODE["data"], NODE["node_options"]).insist("/v1/chat/completions", {"model": model, **QUESTION})["choices"][0]
    return choice["message"]["content"], [token["logprob"] for token in choice["logprobs"]["content"]]


@needs("llama.cpp")
class FourBits(Case):
    def test_adapters_outlast_their_job(self):
        model = {"path": PATH, "quantize": "int4"}
        warm = self.train(model=model, transcripts=SEVENS, steps=16, groups_per_step=8, trainer=lora(2, learning_rate=5e-3)).wait()
        self.assert_told(r"28 matrices were quantized to 4 bits with a relative RMS error of \d")
        self.assertEqual(warm.model, "embedded-int4")
        warm.pin("warm")
        with self.assertRaisesRegex(starling.Error, "has a 4-bit base; set `model.quantize`"):
            self.train(model={"name": warm.model, "path": PATH}, tasks=ROWS, reward=correct, trainer=lora(2))
        with self.assertRaisesRegex(starling.Error, "trainer.lora: expected at least rank 2 .* got rank 1"):
            self.train(model=warm.model, tasks=ROWS, reward=correct, trainer=lora(1))
        with self.assertRaisesRegex(starling.Error, "expected adapters on a 4-bit base, got full fine-tuning"):
            self.train(model=warm.model, tasks=ROWS, reward=correct)

        keys = {"tasks": ROWS, "reward": lambda completions, **_: [*range(len(completions))], "algorithm": {"kl": {"coefficient": 0.1}}}
        following = self.train(model=warm.model, steps=2, trainer=lora(4, learning_rate=1e-5), **keys)
        first, _ = following
        self.assertLess(abs(first.metrics["train/reference_kl"]) + abs(first.metrics["train/mismatch_kl"]), 1e-4)
        self.assertEqual(answer(warm.model)[0], "77")
        self.train(model=warm.model, steps=0, tasks=ROWS, heldout=ROWS[:2], reward=correct).wait()

        command("model", "copy", f"{warm.model}@warm", "copy")
        adapter = warm.export(self.out / "adapter", version="warm", adapter=True)
        self.assertEqual(weights(adapter / "base"), weights(following.export(self.out / "later", adapter=True) / "base"))
        self.assertLess(5 * len(weights(adapter / "base")), len(EMBEDDED["model.safetensors"]))
        config = json.loads((adapter / "base/config.json").read_text())
        config["quantization_config"]["sparsity_config"] = {"format": "dense", "global_sparsity": 0.14}
        (adapter / "base/config.json").write_text(json.dumps(config))
        merged = warm.export(self.out / "merged", version="warm")
        self.assertNotIn("quantization_config", json.loads((merged / "config.json").read_text()))
        for path in (adapter, merged):
            self.train(model=path, tasks=ROWS, reward=correct, trainer=lora(2)).stop()
        text, logprobs = answer("copy")
        self.assertEqual((text, answer("adapter")), ("77", (text, logprobs)))
        self.assertAlmostEqual(sum(answer("merged")[1]), sum(logprobs), places=4)
        (step,) = self.train(model="adapter", tasks=ROWS, teacher="copy", trainer=lora(2))
        self.assertLess(abs(step.metrics["train/teacher_kl"]), 1e-4)

        apart, whole = (warm.export(self.out / f"gguf-{it}", version="warm", adapter=it, format="gguf") for it in (True, False))
        for words in ([apart / "base/model.gguf", "--lora", apart / "adapter.gguf"], [whole / "model.gguf"]):
            with llama_server("--threads", 1, "--model", *words) as address:
                choice = post(f"{address}/v1/chat/completions", QUESTION)["choices"][0]
            self.assertEqual((choice["message"]["content"], choice["finish_reason"]), ("77", "stop"))
            self.assertAlmostEqual(choice["logprobs"]["content"][0]["logprob"], logprobs[0], delta=0.05)

    def test_what_cannot_work_is_refused_before_weights_move(self):
        def configured(suffix, **keys):
            return self.publish(suffix, **{"config.json": json.dumps({**json.loads(EMBEDDED["config.json"]), **keys}).encode()})

        engine = ["--engine", "llama.cpp", "--llama-cpp-lib", os.environ["STARLING_TEST_LLAMA_CPP"]]
        on_llama_cpp = {"data": self.out, "node_options": [*NODE["node_options"], *engine]}
        for model, keys, why in [
            ({"path": self.publish(), "quantize": "int4"}, {"trainer": {}}, "got full fine-tuning"),
            ({"path": self.publish(), "quantize": "nf4"}, {}, "nf4.*int4"),
            ({"path": configured("-experts", num_experts=8), "quantize": "int4"}, {}, "got a mixture of experts"),
            (configured("-awq", quantization_config={"quant_method": "awq"}), {}, "got the method AWQ; use .*int4"),
            (configured("-mlx", quantization_config={"bits": 4, "group_size": 64}), {}, "got MLX's 4-bit format"),
            (configured("-phi", model_type="phi3"), on_llama_cpp, "expected a dense Llama.*got phi3, which vLLM serves"),
        ]:
            with self.subTest(why), self.assertRaisesRegex(starling.Error, why):
                self.train(model=model, tasks=ROWS, reward=correct, **{"trainer": lora(2), **keys})
        self.assert_no_weights_moved()
        self.train(tasks=ROWS, reward=correct).stop()
        with self.assertRaisesRegex(starling.Error, "is not quantized; give the 4-bit model another `model.name`"):
            self.train(model={"name": self.name, "path": PATH, "quantize": "int4"}, tasks=ROWS, reward=correct, trainer=lora(2))

    def test_the_makers_release_is_installed_whole_or_not_at_all(self):
        self.out.mkdir()
        with tarfile.open(self.out / "release", "w:gz") as archive:
            link = tarfile.TarInfo("llama-b9222")
            link.type, link.linkname = tarfile.SYMTYPE, os.environ["STARLING_TEST_LLAMA_CPP"]
            archive.addfile(link)

        mirror = http.server.HTTPServer(("127.0.0.1", 0), functools.partial(http.server.SimpleHTTPRequestHandler, directory=self.out))
        threading.Thread(target=mirror.serve_forever, daemon=True).start()
        whole = (self.out / "release").read_bytes()
        file = self.out / "ggml-org/llama.cpp/releases/download/b9222/llama-b9222-bin-ubuntu-vulkan-x64.tar.gz"
        listed = self.out / "repos/ggml-org/llama.cpp/releases/tags/b9222"
        file.parent.mkdir(parents=True)
        listed.parent.mkdir(parents=True)

        def run(words, content=b""):
            file.write_bytes(content)
            environment = {"PATH": "", "STARLING_GITHUB_MIRROR": f"http://127.0.0.1:{mirror.server_port}"}
            words = [_node.program(), "--data", self.out / "node", *words.split()]
            done = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=60, check=False)
            return f"{done.returncode} {done.stdout}{done.stderr}"

        install = "engine install llama.cpp --from github"
        self.assertRegex(run(install, whole), "(?s)^1.*nothing is installed without it.*404")
        for content, digest, refusal in [
            (whole, None, "nothing is installed without it.*lists none"),
            (whole[:60], f"sha256:{hashlib.sha256(whole[:60]).hexdigest()}", "from GitHub: cannot unpack"),
        ]:
            listed.write_text(json.dumps({"assets": [{"name": file.name, "digest": digest}]}))
            self.assertRegex(run(install, content), f"(?s)^1.*{refusal}")
        listed.write_text(json.dumps({"assets": [{"name": file.name, "digest": f"sha256:{hashlib.sha256(whole).hexdigest()}"}]}))
        self.assertRegex(run(install, whole + b"x"), "(?s)^1.*expected the hash sha256:")
        self.assertRegex(run("node run --role server --engine llama.cpp"), "(?s)^2.*run `starling engine install llama.cpp`")
        for text in (run(install, whole), run(install), run("engine status")):
            self.assertRegex(text, "^0.*llama.cpp b9222 computes on")


if __name__ == "__main__":
    unittest.main()
