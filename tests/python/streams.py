"""Streams that can never go on. `starling` must be in PATH."""

import json
import time
import unittest
import urllib.request

from harness import PATIENCE, REPOSITORY, Node
from small_jobs import Case


class Streams(Case):
    def last_event_after(self, interrupt):
        node = Node(self, self.out, "node", "run", "--device", "cpu", "--model", f"m={REPOSITORY}/node/embedded")
        # The bias keeps the model from ending its completions, and they are too many to be done soon.
        body = {"model": "m", "prompt": ["a"] * 16, "n": 8, "max_tokens": 400, "logit_bias": {"257": -100}, "stream": True}
        node.insist("/v1/completions", {"model": "m", "prompt": "a", "max_tokens": 1})
        address = json.loads((self.out / "node.json").read_text())["http"]
        request = urllib.request.Request(f"{address}/v1/completions", json.dumps(body).encode(), {"content-type": "application/json"})
        with urllib.request.urlopen(request) as stream:
            stream.readline()
            interrupt(node)
            begun = time.monotonic()
            last = stream.read().strip().splitlines()[-1]
        self.assertLess(time.monotonic() - begun, 5 * PATIENCE)
        return json.loads(last.removeprefix(b"data: "))

    def test_a_stream_says_that_its_model_was_dropped(self):
        error = self.last_event_after(lambda node: node.command("model", "drop", "m"))["error"]
        self.assertEqual((error["code"], error["message"]), ("model_not_found", "model m was dropped, so the completion cannot go on"))


if __name__ == "__main__":
    unittest.main()
