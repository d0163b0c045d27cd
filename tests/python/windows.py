"""windows.py LINUX_PROGRAM WHEEL [TESTS]: the Windows packages under Wine, as `scripts/platforms.sh windows` sets them up."""

import contextlib
import json
import os
import pathlib
import socket
import subprocess
import sys
import tempfile
import unittest
import urllib.request

from harness import REPOSITORY, acceptance, until

WINE = REPOSITORY / "scripts/cross/wine.sh"
HOME = pathlib.Path(subprocess.check_output([WINE], text=True).strip())
LINUX, WHEEL = [sys.argv.pop(1)], pathlib.Path(sys.argv.pop(1))
WINDOWS, PYTHON = [WINE, HOME / "starling/starling.exe"], [WINE, HOME / "python/python.exe"]
NOTE = "été, 夏, 🌞"
AGENT = f"""
import os, pathlib, subprocess, sys, starling

def solve(episode):
    assert episode.task["note"] == {NOTE!a}, ascii(episode.task)
    assert pathlib.Path(os.environ["STARLING_SECRETS"], "key").read_text() == "secret"
    subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600) # grandchild"], stdin=subprocess.DEVNULL)
    episode.chat([{{"role": "user", "content": "12+17"}}])
    return 1.0

starling.run(solve)
"""


def run(*words, check=True, **variables):
    done = subprocess.run(words, input="", capture_output=True, errors="replace", timeout=900, env=os.environ | variables)
    assert not check or done.returncode == 0, done.stdout + done.stderr
    return done


def processes():
    """The command lines of our Windows programs."""
    lines = []
    for file in pathlib.Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            lines.append(file.read_text())
    return [line for line in lines if line.split("\0")[0].lower().endswith(("starling.exe", "python.exe")) and "GetDesktop" not in line]


def setUpModule():
    os.environ["WINEPATH"] = r"C:\Mes données\python"
    # It keeps Wine's services running, which would otherwise start with each command and inherit its pipes.
    code = "import ctypes; input(ctypes.windll.user32.GetDesktopWindow())"
    keeper = subprocess.Popen([*PYTHON, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    unittest.enterModuleContext(keeper).stdout.read(1)
    (HOME / WHEEL.name).write_bytes(WHEEL.read_bytes())
    run(*PYTHON, "-m", "ensurepip")
    run(*PYTHON, "-m", "pip", "install", "--no-index", "--force-reinstall", HOME / WHEEL.name)


@acceptance
class Windows(unittest.TestCase):
    def setUp(self):
        self.root = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory(dir=HOME)))

    def spawn(self, name, *words):
        log = self.root / f"{name}.log"
        # Under Wine, Python accepts a pipe of Linux as its output, and no file.
        process = subprocess.Popen(["bash", "-c", 'exec "$@" < <(:) &> >(cat > "$0")', log, *words])
        self.addCleanup(lambda: print(f"\n--- {name}", *log.read_text(errors="replace").splitlines()[-8:], sep="\n"))
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    def node(self, program, name, *words):
        process = self.spawn(name, *program, "--data", self.root / name, *words, "--http", "127.0.0.1:0", "--threads", "1")
        until(lambda: (self.root / name / "node.json").exists() or process.poll() is not None)
        self.assertIsNone(process.poll())
        return process

    def cli(self, program, name, *words, **options):
        return run(*program, "--data", self.root / name, *words, **options)

    def get(self, name, route):
        address = json.loads((self.root / name / "node.json").read_text())["http"]
        headers = {"Authorization": "Bearer " + (self.root / name / "admin.token").read_text()}
        with urllib.request.urlopen(urllib.request.Request(address + route, headers=headers)) as response:
            return response.read().decode()

    def steps(self):
        return json.loads(self.get("leader", "/starling/v1/steps/starling-byte"))["steps"]

    def submit(self, keys, tasks):
        job = self.root / "job.toml"
        keys += f"\ntasks = [{{name = 'sums', train = '{tasks}'}}]"
        job.write_text(f"name = 'wine'\nmodel.name = 'starling-byte'\nsampling.max_tokens = 24\n{keys}")
        self.cli(LINUX, "leader", "job", "submit", job)

    def kill_leaves_nothing(self, process):
        count = len(processes())
        process.kill()
        until(lambda: not processes(), 30)
        print(f"\n{count} processes before the kill, and none after it")
        self.assertGreater(count, 1)

    def volunteer(self, device, address, tokens_min):
        agent = ["--agent", f"{LINUX[0]} demo-agent --worker", "--agent-mode", "worker", "--slots", "24", "--trust-strangers"]
        self.node(LINUX, "leader", "node", "run", "--role", "server", "--listen", address)
        # For completions of three tokens, a server in the client's own process is so much faster that others get only probes.
        self.node(LINUX, "client", "join", self.cli(LINUX, "leader", "ticket").stdout.strip(), "--role", "client", *agent)
        ticket = self.cli(LINUX, "leader", "ticket", "--strangers").stdout.strip()
        self.node(WINDOWS, "volunteer", "join", ticket, "--role", "server", "--device", device, "--listen", address)
        self.submit("steps = 10000\nstrangers = 'checked'", REPOSITORY / "tasks/sums/train.jsonl")

        def tokens(kind):
            return sum(counts[kind] for step in self.steps() for counts in step["metrics"].get("volunteers", {}).values())

        until(lambda: tokens("trained") > tokens_min, 600)
        until(lambda: "this volunteer is accepted" in (self.root / "volunteer.log").read_text(errors="replace"))
        self.assertEqual(tokens("refused"), 0)
        status = self.cli(WINDOWS, "volunteer", "status").stdout
        print(f"\n{device}: {tokens('trained')} tokens trained, and none refused\n{status}")
        return status

    def test_a_volunteer_on_the_cpu_over_tcp(self):
        self.volunteer("cpu", "/ip4/127.0.0.1/tcp/0", 1000)

    def test_a_volunteer_on_vulkan_over_quic(self):
        # Once the client has measured how slow the software driver is, it sends it hardly any more completions.
        self.assertIn("llvmpipe", self.volunteer("vulkan", "/ip4/127.0.0.1/udp/0/quic-v1", 100))

    def test_python_agents_get_their_text_intact_and_end_with_their_node(self):
        self.node(LINUX, "leader", "node", "run", "--role", "server", "--device", "cpu")
        (self.root / "agent").mkdir()
        (self.root / "agent/mon agent é.py").write_text(AGENT)
        (self.root / "agent/agent.toml").write_text("command = ['python3', 'mon agent é.py']")
        (self.root / "key").write_text("secret")
        (self.root / "tasks.jsonl").write_text(json.dumps({"id": "a", "note": NOTE}, ensure_ascii=False))
        self.submit("steps = 10000\ngroups_per_step = 1\ngroup_size = 2", self.root / "tasks.jsonl")
        root = rf"C:\Mes données\{self.root.name}"
        # The first one has only the helper's decoding.
        own = [rf'python -X utf8=0 "{root}\agent\mon agent é.py"', "--agent-mode", "worker"]
        for name, agent in {"own": own, "deployed": ["deployed", "--agent-unsandboxed"]}.items():
            if name == "deployed":
                self.cli(LINUX, "leader", "agent", "deploy", self.root / "agent")
            ticket, wanted = self.cli(LINUX, "leader", "ticket").stdout.strip(), len(self.steps()) + 3
            options = ["--role", "client", "--slots", "2", "--agent-secret", rf"key={root}\key", "--agent", *agent]
            client = self.node(WINDOWS, name, "join", ticket, *options)
            until(lambda wanted=wanted: len(self.steps()) >= wanted, 300)
            until(lambda: "grandchild" in str(processes()))
            self.kill_leaves_nothing(client)

    def test_a_bundle_with_an_unsafe_name_is_not_written(self):
        self.node(LINUX, "leader", "node", "run", "--role", "server", "--device", "cpu")
        self.submit("steps = 1", REPOSITORY / "tasks/sums/train.jsonl")
        (self.root / "agent").mkdir()
        for name in ["agent.toml", "agent.py", "C:escaped"]:
            (self.root / "agent" / name).write_text("command = 'python3 agent.py'")
        self.assertIn("clients on Windows will refuse", self.cli(LINUX, "leader", "agent", "deploy", self.root / "agent").stderr)
        ticket = self.cli(LINUX, "leader", "ticket").stdout.strip()
        self.node(WINDOWS, "client", "join", ticket, "--role", "client", "--agent", "deployed", "--agent-unsandboxed")
        until(lambda: "C:escaped" in (self.root / "client.log").read_text(), 60)
        self.assertEqual([*HOME.glob("escaped"), *(self.root / "client").rglob("agent.py")], [])

    def test_the_wheel_trains_also_after_a_killed_script(self):
        script = self.root / "smoke.py"
        script.write_bytes((REPOSITORY / "tests/python/smoke.py").read_bytes())
        hanging = self.spawn("script", *PYTHON, script, self.root, "--hang")
        until(lambda: (self.root / "hangs").exists() or hanging.poll() is not None)
        self.kill_leaves_nothing(hanging)
        run(*PYTHON, script, self.root)
        self.assertFalse((self.root / "data/node.json").exists(), "the node has stopped in an orderly way")
        self.assertEqual(run(*PYTHON, "-m", "starling", "no-such-command", check=False).returncode, 2)

    def test_the_demo(self):
        facts = json.loads(run(*WINDOWS, "demo", "--steps", "6", "--json", "--report", self.root / "report").stdout)
        self.assertEqual((facts["steps_committed"], facts["broken"]), (6, []))

    def test_doctor_and_dashboard(self):
        before = self.cli(WINDOWS, "node", "doctor", check=False).stdout
        self.node(WINDOWS, "node", "node", "run")
        running = self.cli(WINDOWS, "node", "doctor", "--json").stdout
        self.cli(WINDOWS, "node", "doctor", "--report", self.root / "report.zip")
        self.assertIn("install the graphics driver", " ".join(before.split()))
        self.assertIn("only this user can read the key", running)
        self.assertTrue((self.root / "report.zip").is_file())
        link = self.cli(WINDOWS, "node", "dashboard").stdout.split()[0]
        with urllib.request.build_opener(urllib.request.HTTPCookieProcessor).open(link) as page:
            self.assertIn(b"<title>", page.read())

    def test_what_windows_lacks_is_refused_with_its_remedy(self):
        port = self.enterContext(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        for words, remedy in [
            ("node run --role client --agent deployed", "it works in WSL2"),
            ("node run --role client --agent python --agent-sandbox", "it works in WSL2"),
            ("node run --role client --agent python --agent-open-files 100", "--agent-disk"),
            ("node run --engine vllm", "engine install llama.cpp"),
            ("engine install", "engine install llama.cpp"),
            ("node run --device vulkan", "install the graphics driver"),
            (f"node run --http 127.0.0.1:{port}", "netstat -ano"),
            (f"node run --listen /ip4/127.0.0.1/tcp/{port}", "netstat -ano"),
        ]:
            with self.subTest(words):
                done = self.cli(WINDOWS, "node", *words.split(), check=False, VK_DRIVER_FILES="none")
                print(words, done.stderr.splitlines()[-1], sep="\n  ")
                self.assertIn(remedy, done.stderr)
                self.assertNotEqual(done.returncode, 0)


if __name__ == "__main__":
    unittest.main(verbosity=2)
