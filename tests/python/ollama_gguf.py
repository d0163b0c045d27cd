"""ollama_gguf.py MODEL: GGUF exports of SmolLM2-135M-Instruct chat in Ollama. `starling` and `ollama` must be in PATH."""

import os
import subprocess
import sys
import unittest

from harness import _node, acceptance
from servers import post, server
from small_jobs import NODE, ROWS, Case, chats

MODEL = sys.argv.pop(1)
QUESTION = {"messages": [{"role": "user", "content": "What is the capital of France?"}], "temperature": 0, "max_tokens": 8}


@acceptance
class Ollama(Case):
    def test_exports_chat_with_the_prompt_of_the_node(self):
        job = self.train(model=MODEL, transcripts=chats(ROWS), trainer={"lora": {"rank": 2}}).wait()
        served = _node.Node(NODE["data"], NODE["node_options"]).insist("/v1/chat/completions", {"model": job.model, **QUESTION})
        whole, adapter = (job.export(self.out / str(it), format="gguf", adapter=it) for it in (False, True))
        variables = {"OLLAMA_HOST": "127.0.0.1:{port}", "OLLAMA_MODELS": self.out / "ollama", "OLLAMA_NO_CLOUD": 1, "HOME": self.out}
        with server(["ollama", "serve"], "/api/version", **variables) as address:
            environment = {**os.environ, "OLLAMA_HOST": address, "HOME": str(self.out)}
            cases = {"whole": (whole, []), "adapter": (adapter, [])}
            cases |= {"quantized": (whole, ["--quantize", "q8_0"]), "base": (adapter / "base", ["--quantize", "q8_0"])}
            for name, (export, options) in cases.items():
                with self.subTest(name):
                    created = subprocess.run(["ollama", "create", name, *options], cwd=export, env=environment, capture_output=True)
                    self.assertEqual(created.returncode, 0, created.stderr[-300:])
                    reply = post(f"{address}/v1/chat/completions", {"model": name, **QUESTION})
                    print(name, reply["usage"]["prompt_tokens"], reply["choices"][0]["message"]["content"], flush=True)
                    self.assertEqual(reply["usage"]["prompt_tokens"], served["usage"]["prompt_tokens"])
                    self.assertIn("Paris", reply["choices"][0]["message"]["content"])


if __name__ == "__main__":
    unittest.main()
