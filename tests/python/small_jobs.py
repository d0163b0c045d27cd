"""Small jobs of the embedded model on a node that the tests of one process share, with a stand-in for the Hub."""

import atexit
import contextlib
import io
import json
import os
import pathlib
import shutil
import sys
import tempfile
import unittest

from harness import REPOSITORY, _node, starling
from hub_stand_in import Hub, Repository

ROOT = pathlib.Path(tempfile.mkdtemp(prefix="starling-python-"))
NODE = {"data": ROOT / "node", "node_options": ["--threads", "2", "--no-port-mapping", "--device", "cpu", "--election-timeout", "1s"]}
SMALL = {"steps": 1, "groups_per_step": 2, "group_size": 2, "sampling": {"max_tokens": 5}}
EMBEDDED = {file.name: file.read_bytes() for file in (REPOSITORY / "node/embedded").iterdir()}
SUMS = [(a, b) for a in range(11, 99, 2) for b in (17, 28, 39, 44)]
ROWS = [{"prompt": [{"role": "user", "content": f"{a}+{b}"}], "answer": str(a + b)} for a, b in SUMS]
HUB = Hub()
os.environ.update(HF_ENDPOINT=HUB.endpoint, HF_HOME=str(ROOT / "hf"), no_proxy="127.0.0.1")
for variable in ("HF_TOKEN", "HF_HUB_CACHE", "HF_HUB_OFFLINE"):
    os.environ.pop(variable, None)


# The nodes end before this runs, because exit handlers run in reverse order.
@atexit.register
def remove_root():
    if Case.has_failed:
        print(f"the nodes' logs and stores are in {ROOT}", file=sys.stderr)
    else:
        shutil.rmtree(ROOT, ignore_errors=True)


def correct(completions, answer, **kwargs):
    return [float(c[0]["content"] == a) for c, a in zip(completions, answer)]


def lines(rows):
    return "".join(json.dumps(row) + "\n" for row in rows).encode()


def chats(rows, answer=lambda row: row["answer"]):
    return [{"messages": [*row["prompt"], {"role": "assistant", "content": answer(row)}]} for row in rows]


def command(*arguments):
    return _node.Node(NODE["data"], NODE["node_options"]).command(*map(str, arguments))


def weights(folder):
    return (folder / "model.safetensors").read_bytes()


class Case(unittest.TestCase):
    has_failed = False

    def run(self, result=None):
        result = super().run(result)
        Case.has_failed |= not result.wasSuccessful()
        return result

    def setUp(self):
        self.name = self._testMethodName[5:60]
        self.out = ROOT / self.name
        HUB.downloads.clear()
        HUB.faults.clear()
        self.told = io.StringIO()
        redirection = contextlib.redirect_stderr(self.told)
        redirection.__enter__()
        self.addCleanup(redirection.__exit__, None, None, None)

    def assert_told(self, pattern):
        self.assertRegex(self.told.getvalue(), pattern)

    def train(self, **keys):
        return starling.train(**{"model": {"name": self.name, "from": "embedded"}, **NODE, **SMALL, **keys})

    def publish(self, suffix="", gated=False, **files):
        name = f"org/{self.name}{suffix}"
        card = {"README.md": b"---\nlicense: mit\n---\n# Base\n", "pytorch_model.bin": b"pickle", "onnx/config.json": b"{}"}
        HUB.repositories["models", name] = Repository({**EMBEDDED, **card, **files}, gated)
        return name

    def assert_no_weights_moved(self):
        self.assertEqual([file for file in HUB.downloads if file.endswith("/model.safetensors")], [])
