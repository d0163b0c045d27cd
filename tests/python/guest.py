"""A node on somebody's own machine: its login service, its log, and its GPU. `starling` must be in PATH."""

import contextlib
import json
import os
import pathlib
import re
import signal
import subprocess
import time
import unittest
import urllib.error
import urllib.request

from harness import OPTIONS, REPOSITORY, Node, _node, acceptance, needs, until
from small_jobs import ROWS, Case, command, correct

# For so long an engine's own memory must cause no pause. The acceptance parts take two minutes.
CALM_S = float(os.environ.get("STARLING_TEST_CALM_S", 6))


def check_yields(node, mark, demand):
    """The engine stays while it alone fills the card, and ends once `demand` has taken memory."""
    time.sleep(CALM_S)
    assert node.children(mark) and "this node pauses" not in node.log.read_text(), node.log.read_text()
    demand()
    begun = time.monotonic()
    until(lambda: not node.children(mark), 5)
    print(f"the engine ended {time.monotonic() - begun:.1f} s after the demand, and not in the {CALM_S:.0f} s before", flush=True)
    assert [reason["cause"] for reason in node.status()["machine"]["pause_reasons"]] == ["gpu_memory"]


@needs("systemd")
class Service(Case):
    def test_the_unit_runs_with_odd_paths(self):
        odd = self.out / "it's \"100%h\" $HOME \\ x=y"
        odd.mkdir(parents=True)
        program = odd / "starling"
        subprocess.run(["cp", _node.program(), program], check=True)
        ticket = command("ticket")["ticket"]
        (odd / "my 'ticket' %.txt").write_text(ticket)
        environment = {**os.environ, "XDG_CONFIG_HOME": str(self.out), "XDG_RUNTIME_DIR": str(self.out)}

        def run(*words, **variables):
            return subprocess.run(words, cwd=odd, env={**environment, **variables}, capture_output=True, text=True, check=False)

        service = [program, "--data", "data", "--json", "service"]
        self.assertEqual(run(*service, "install", "--hours", "never").returncode, 2)
        self.assertFalse((self.out / "systemd").exists())
        installed = run(*service, "install", "my 'ticket' %.txt", "--name", 'a "b" %n', "--device", "cpu", *OPTIONS)
        unit = pathlib.Path(json.loads(installed.stdout)["file"])
        (odd / "my 'ticket' %.txt").unlink()
        self.assertNotIn(ticket, unit.read_text())
        self.assertEqual((odd / "data/service.json").stat().st_mode & 0o777, 0o600)
        self.assertEqual((unit.parent / "default.target.wants/starling.service").resolve(), unit)

        verified = run("systemd-analyze", "--user", "verify", unit)
        self.assertEqual((verified.returncode, "starling.service" in verified.stderr), (0, False), verified.stderr)
        # systemd prints the words that it has read from the unit, quoted for a shell.
        line = re.search("Command Line: (.*)", run("systemd-analyze", "--user", "verify", unit, SYSTEMD_LOG_LEVEL="debug").stdout)[1]
        node = Node(self, odd / "data", command_line=["bash", "-c", f"exec {line}"], cwd="/")
        until(lambda: list(command("status")["names"].values()) == ['a "b" %n'])
        node.stop()

        self.assertEqual([json.loads(run(*service, "uninstall").stdout)["file"] for _ in range(2)], [str(unit), None])
        self.assertEqual([*self.out.rglob("starling.service"), *self.out.rglob("service.json")], [])

    def test_the_service_starts_with_the_settings_of_its_installation(self):
        self.out.mkdir()
        link, data, token = self.out / "starling", self.out / "data", "t" * 32
        link.symlink_to(_node.program())

        def install(*words, options=()):
            variables = {"XDG_CONFIG_HOME": str(self.out), "STARLING_HTTP_TOKEN": token, "STARLING_LOG": "info", "USER": "nobody"}
            words = ["starling", "--data", data, "service", "install", "--device", "cpu", *OPTIONS, *options, "--", *words]
            environment = {**os.environ, **variables, "PATH": str(self.out)}
            return subprocess.run(words, env=environment, capture_output=True, text=True, check=False)

        brief = command("ticket", "--for", "1s")["ticket"]
        time.sleep(1.1)
        refused = install(brief)
        self.assertEqual((refused.returncode, "got one that ended at" in refused.stderr, (self.out / "systemd").exists()), (2, True, False))
        with_agent = install(options=["--role", "server", "--role", "client", "--agent", "/bin/cat", "--agent-env", "USER"])
        for name in ("USER", "PATH"):
            self.assertRegex(with_agent.stdout, rf"will not get these variables.* {name}\b", with_agent.stderr)
        self.assertRegex(install(command("ticket")["ticket"]).stdout, "(?s)The ticket ends at .*STARLING_LOG.*loginctl enable-linger")
        self.assertIn(f'"{link}"', (self.out / "systemd/user/starling.service").read_text())
        Node(self, data, command_line=[link, "--data", data, "service", "run"])
        with self.assertRaisesRegex(urllib.error.HTTPError, "401"):
            urllib.request.urlopen(json.loads((data / "node.json").read_text())["http"] + "/v1/completions", b"{}")
        # A second node on the directory fails, and the log has its error.
        subprocess.run([link, "--data", data, "service", "run"], capture_output=True, check=False)
        self.assertRegex((data / "node.log").read_text(), "(?s)INFO.*\nstarling: ")


class Log(Case):
    def test_a_job_finishes_while_nobody_reads_the_log(self):
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        with contextlib.suppress(BlockingIOError):
            while True:
                os.write(writer, b"\n" * 4096)
        os.set_blocking(writer, True)
        node = Node(self, self.out, "node", "run", "--device", "cpu", stderr=writer)
        os.close(writer)
        self.assertEqual(len(list(self.train(tasks=ROWS, reward=correct, steps=3, data=node.data, node_options=[]))), 3)
        with open(reader) as log:
            self.assertTrue(any("job finished" in line for line in log))


@needs("llama.cpp")
class LlamaCpp(Case):
    WORKER = "run-llama-cpp"

    def use(self, mib):
        """What the driver of a card of 8 GiB tells a process that has nothing there itself."""
        (self.out / "partial").write_text(f"{8 << 30} {(8192 - mib) << 20} 0")
        (self.out / "partial").replace(self.out / "memory")

    @acceptance
    def test_the_worker_ends_for_another_program(self):
        self.out.mkdir()
        self.use(500)
        engine = ["--engine", "llama.cpp", "--llama-cpp-lib", os.environ["STARLING_TEST_LLAMA_CPP"], "--device", "vulkan"]
        # The software driver takes minutes to compile shaders with cooperative matrices, which then fail the self-test.
        environment = {**os.environ, "STARLING_TEST_GPU_MEMORY": str(self.out / "memory"), "GGML_VK_DISABLE_COOPMAT": "1"}
        node = Node(self, self.out, "node", "run", *engine, "--model", f"m={REPOSITORY}/node/embedded", env=environment)

        # A pause also ends a worker that is still loading, and that is no failure of the engine.
        os.kill(until(lambda: node.children(self.WORKER))[0], signal.SIGSTOP)
        node.command("node", "pause")
        until(lambda: not node.children(self.WORKER), 5)
        node.command("node", "resume")
        until(lambda: node.children(self.WORKER))
        self.use(7900)
        self.assertIn("vulkan", until(lambda: node.status()["serving"], 300)[0]["numeric_class"])
        self.assertNotIn("the engine has failed", node.log.read_text())
        node.log.write_text("")
        check_yields(node, self.WORKER, lambda: self.use(8100))
        time.sleep(3)
        before_s = node.cpu_seconds()
        time.sleep(CALM_S)
        print(f"the paused node takes {(node.cpu_seconds() - before_s) / CALM_S:.2%} of a core")
        self.assertEqual(node.children(self.WORKER), [])

    def test_a_worker_that_aborts_gets_a_smaller_cache(self):
        engine = ["--engine", "llama.cpp", "--llama-cpp-lib", os.environ["STARLING_TEST_LLAMA_CPP"], "--device", "cpu"]
        node = Node(self, self.out, "node", "run", *engine, "--model", f"m={REPOSITORY}/node/embedded", cwd=self.out)
        until(lambda: node.status()["serving"])
        os.kill(node.children(self.WORKER)[0], signal.SIGABRT)
        until(lambda: node.log.read_text().count("starting llama.cpp") == 2)
        before, after = map(float, re.findall(r"KV cache ([\d.]+)", node.log.read_text()))
        self.assertLess(after, before)


if __name__ == "__main__":
    unittest.main()
