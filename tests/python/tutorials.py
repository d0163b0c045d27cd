"""tutorials.py PACKAGES [TEST...]: the code blocks of the README and the getting-started pages, run as printed from the wheel.

Each test has a sandbox with an empty /tmp and home directory, and a clone in which nothing but the packages was built.
"""

import os
import pathlib
import re
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
import unittest

REPOSITORY = pathlib.Path(__file__).parents[2]
PACKAGES = pathlib.Path(sys.argv.pop(1)).absolute()
WHEELS = "/tmp/clone/target/packages"
VENV = f"python3 -m venv /tmp/venv && . /tmp/venv/bin/activate && pip install --quiet {WHEELS}/*.whl\n"


def blocks(page, heading=None):
    """The code blocks of a page, or of one of its sections. The packages are built already."""
    text = (REPOSITORY / ("README.md" if page == "README" else f"docs/getting-started/{page}.md")).read_text()
    if heading:
        text = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    found = re.findall(r"^```(?!text)\w+\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
    return [re.sub(r"^make packages.*\n", "", block, flags=re.MULTILINE) for block in found]


def write(name, text):
    return f"printf %s {shlex.quote(text)} > {name}\n"


class Tutorials(unittest.TestCase):
    def setUp(self):
        self.tmp = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.clone = self.tmp / "clone"
        self.clone.mkdir()
        (self.tmp / "home").mkdir()

    def shell(self, *lines):
        """Runs the lines in one shell, which stops at the first failure, and returns what they printed."""
        # The nodes of a failed test end with its process namespace.
        sandbox = ["bwrap", "--dev-bind", "/", "/", "--bind", self.tmp, "/tmp", "--unshare-pid", "--proc", "/proc", "--die-with-parent"]
        for folder in ("examples", "tasks"):
            sandbox += ["--ro-bind", REPOSITORY / folder, f"/tmp/clone/{folder}"]
        sandbox += ["--ro-bind", PACKAGES, WHEELS, "--chdir", "/tmp/clone"]
        downloads = {name: value for name, value in os.environ.items() if re.match(r"PIP_|HF_HUB_|SSL_|\w+_proxy", name, re.IGNORECASE)}
        environment = {**downloads, "HOME": "/tmp/home", "PATH": "/tmp/home/.local/bin:/usr/local/bin:/usr/bin:/bin", "LANG": "C.UTF-8"}
        begun = time.monotonic()
        words = [*sandbox, "bash", "-ec", "exec 2>&1\n" + "".join(lines)]
        done = subprocess.run(words, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, timeout=1800)
        print(done.stdout, f"{self._testMethodName}: {time.monotonic() - begun:.0f} s", flush=True)
        self.assertEqual(done.returncode, 0)
        return done.stdout

    def assert_learned(self, out):
        scores = re.findall(r"([\d.]+) ± .*\(at first ([\d.]+)", out)
        self.assertTrue(scores and all(float(after) > float(before) for after, before in scores), scores)

    def test_installing_with_pipx(self):
        demo, _join = blocks("installing", "Packages")
        _source, install = blocks("README", "Installation")
        upgrade = f"pipx install --force {WHEELS}/*.whl\n"
        self.shell(demo, install, upgrade, *blocks("installing", "Shell completions"), "starling doctor\n")
        for file in (".zfunc/_starling", ".config/fish/completions/starling.fish", ".local/share/man/man1/starling.1"):
            self.assertIn("starling", (self.tmp / "home" / file).read_text())

    def test_a_real_model(self):
        (script,) = blocks("README", "Train a real model")
        before, after = map(float, re.findall(r"reward=([\d.]+)", self.shell(VENV, write("train.py", script), "python train.py\n")))
        self.assertGreaterEqual(after - before, 0.2)
        self.assertTrue((self.clone / "trained/model.safetensors").is_file())

    def test_a_first_mesh(self):
        mesh, call = blocks("README", "A first mesh on one machine")
        out = self.shell(VENV, "pip install --quiet openai\n", mesh, write("call.py", call), "python call.py\nkill %1 %2 %3; wait\n")
        self.assert_learned(out)
        self.assertTrue(out.splitlines()[-1].isdigit())

    def test_a_first_job(self):
        self.assert_learned(self.shell(*(block.replace("/path/to", WHEELS) for block in blocks("first-job")), "kill %1; wait\n"))
        self.assertTrue((self.clone / "first-job/trained/model.safetensors").is_file())

    def test_coming_from_trl(self):
        _trl, row, agent, job, commands = blocks("from-trl")
        pairs = [("up", "down"), ("big", "small"), ("day", "night"), ("wet", "dry"), ("fast", "slow"), ("old", "young"), ("hot", "cold")]
        rows = "".join(row.replace("hot", word).replace("cold", opposite) for word, opposite in pairs)
        out = self.shell(VENV, write("train.jsonl", rows), write("agent.py", agent), write("job.toml", job), commands, "kill %1; wait\n")
        self.assertIn("finished: 100 of 100 steps", out)
        # A step has eight episodes, so single steps are too noisy to compare.
        rewards = [float(reward) for reward in re.findall(r"^step +\d+/100 +reward +train ([\d.]+)", out, re.MULTILINE)]
        self.assertGreater(statistics.mean(rewards[-20:]), statistics.mean(rewards[:10]) + 0.1)


if __name__ == "__main__":
    unittest.main()
