"""tutorials.py PACKAGES [TEST...]: the code blocks of the README and the getting-started pages, run as printed from the wheel.

Each test has a sandbox with an empty /tmp and home directory, and a clone in which nothing but the packages was built.
With `--built` in place of PACKAGES, the tests need no wheel: they use the `starling` in PATH and this repository's Python package.
"""

import os
import pathlib
import re
import shlex
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import unittest

from harness import REPOSITORY, acceptance

SOURCE = sys.argv.pop(1)
PACKAGES = None if SOURCE == "--built" else pathlib.Path(SOURCE).absolute()
WHEELS = "/tmp/clone/target/packages"
# Agents do not inherit PYTHONPATH, so without a wheel the package is linked into their directory.
INSTALL = f"pip install --quiet {WHEELS}/*.whl" if PACKAGES else "ln -s /tmp/clone/python/starling ."
VENV = f"python3 -m venv /tmp/venv && . /tmp/venv/bin/activate && {INSTALL}\n"
# The server has the sandbox's network namespace, which is that of process 1, and the laptop has one of its own.
NETWORK = {
    "laptop": """
        ip link add name laptop type veth peer name server netns 1
        ip address add 192.168.1.20/24 dev laptop
        ip link set dev laptop up
        ip link set dev lo up
    """,
    "server": """
        ip address add 192.168.1.10/24 dev server
        ip link set dev server up
    """,
}


def blocks(page, heading=None):
    """The code blocks of a page, or of one of its sections. The packages are built already."""
    text = (REPOSITORY / ("README.md" if page == "README" else f"docs/getting-started/{page}.md")).read_text()
    if heading:
        text = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    found = re.findall(r"^```(?!text)\w+\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
    if not PACKAGES:
        found = [re.sub(r"^pip install .*\.whl$", INSTALL, block, flags=re.MULTILINE) for block in found]
    return [re.sub(r"^make packages.*\n", "", block, flags=re.MULTILINE).replace("/path/to", WHEELS) for block in found]


def write(name, text):
    return f"printf %s {shlex.quote(text)} > {name}\n"


def on_two_machines(page_blocks):
    """Lines that run the blocks in order, each on the machines that its first line names. A machine has a shell, a home and a network."""
    machines = {"# on the server": ["server"], "# on the laptop": ["laptop"], "# on both machines": ["laptop", "server"]}
    turns = [*NETWORK.items(), *((machine, block) for block in page_blocks for machine in machines[block.splitlines()[0]])]
    scripts = {machine: f"export HOME=/tmp/{machine}; mkdir $HOME; cd\n" for machine in NETWORK}
    for number, (machine, block) in enumerate(turns):
        commands = block.replace("scp server:", "cp /tmp/server/")
        scripts[machine] += f"until [ -e /tmp/turn-{number} ]; do sleep 0.2; done\n{commands}touch /tmp/turn-{number + 1}\n"
    return [
        "PATH=$PATH:/usr/sbin; touch /tmp/turn-0\n",
        f"bash -ec {shlex.quote(scripts['server'])} &\n",
        f"unshare --net bash -ec {shlex.quote(scripts['laptop'])} &\n",
        "wait -n; wait -n\n",
    ]


@acceptance
class Tutorials(unittest.TestCase):
    def setUp(self):
        self.tmp = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.clone = self.tmp / "clone"
        self.clone.mkdir()
        (self.tmp / "home").mkdir()

    def shell(self, *lines, own_network=False):
        """Runs the lines in one shell, which stops at the first failure, and returns what they printed."""
        # The nodes of a failed test end with its process namespace.
        sandbox = ["bwrap", "--dev-bind", "/", "/", "--bind", self.tmp, "/tmp", "--unshare-pid", "--proc", "/proc", "--die-with-parent"]
        for folder in ("examples", "tasks"):
            sandbox += ["--ro-bind", REPOSITORY / folder, f"/tmp/clone/{folder}"]
        # An agent's sandbox may mount its own /proc only where one is visible without covered parts.
        sandbox += ["--bind", "/proc", "/tmp/.proc", "--chdir", "/tmp/clone"]
        if own_network:
            sandbox += ["--unshare-user", "--uid", "0", "--unshare-net", "--cap-add", "ALL"]
        downloads = {name: value for name, value in os.environ.items() if re.match(r"PIP_|HF_HUB_|SSL_|\w+_proxy", name, re.IGNORECASE)}
        environment = {**downloads, "HOME": "/tmp/home", "PATH": "/tmp/home/.local/bin:/usr/local/bin:/usr/bin:/bin", "LANG": "C.UTF-8"}
        if PACKAGES:
            sandbox += ["--ro-bind", PACKAGES, WHEELS]
        else:
            program = shutil.which("starling") or self.fail("--built needs `starling` in PATH")
            sandbox += ["--ro-bind", program, "/tmp/home/.local/bin/starling", "--ro-bind", REPOSITORY / "python", "/tmp/clone/python"]
        begun = time.monotonic()
        words = [*sandbox, "bash", "-ec", "exec 2>&1\n" + "".join(lines)]
        done = subprocess.run(words, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, timeout=1800)
        print(done.stdout, f"{self._testMethodName}: {time.monotonic() - begun:.0f} s", flush=True)
        self.assertEqual(done.returncode, 0)
        return done.stdout

    def assert_learned(self, out):
        scores = re.findall(r"([\d.]+) ± .*\(at first ([\d.]+)", out)
        self.assertTrue(scores and all(float(after) > float(before) for after, before in scores), scores)

    @unittest.skipUnless(PACKAGES, "it installs the wheel")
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
        self.assert_learned(self.shell(*blocks("first-job"), "kill %1; wait\n"))
        self.assertTrue((self.clone / "first-job/trained/model.safetensors").is_file())

    def test_an_existing_agent(self, seed=1):
        out = self.shell(*(block.replace("seed=1", f"seed={seed}") for block in blocks("existing-agent")))
        (before, _), (after, interval) = (map(float, it) for it in re.findall(r"(?m)^after step \d+: ([\d.]+) ± ([\d.]+)", out))
        self.assertGreater(after - before, interval)
        self.assertIn("finished: 14 of 14 steps", out)
        self.assertTrue((self.clone / "shop/trained/model.safetensors").is_file())

    def test_an_existing_agent_on_a_second_seed(self):
        self.test_an_existing_agent(seed=2)

    def test_two_machines(self):
        out = self.shell(*on_two_machines(blocks("two-machines")), own_network=True)
        first_job, second_job, _export = out.split("finished: 6 of 6 steps")
        self.assert_learned(first_job)
        self.assertIn("no client asks for episodes", second_job)
        self.assertTrue((self.tmp / "laptop/two-machines/trained/model.safetensors").is_file())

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
