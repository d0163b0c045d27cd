"""Nodes on this machine, each with its own share of the CPU. Quotas need root, and cgroups of version 1 or 2."""

import json
import os
import pathlib
import shutil
import subprocess
import tempfile
import time
import urllib.request

MODEL = "pool"
PERIOD_US = 20_000
CGROUPS = pathlib.Path("/sys/fs/cgroup")


def until(what, look, seconds=600):
    deadline = time.monotonic() + seconds
    while not (found := look()):
        assert time.monotonic() < deadline, f"waited {seconds} s for {what}"
        time.sleep(0.2)
    return found


class Node:
    def __init__(self, data, words, program):
        self.data = data
        self.command = [program, "--data", str(data)]
        self.words = [*words, "--http", "127.0.0.1:0", "--listen", "/ip4/127.0.0.1/tcp/0", "--no-port-mapping"]
        self.cgroup = None
        self.start()

    def start(self):
        with self.data.with_suffix(".log").open("a") as log:
            self.process = subprocess.Popen(
                [*self.command, *self.words, "--stop-on-stdin-eof"], stdin=subprocess.PIPE, stdout=log, stderr=log
            )
        self.id = until(f"the node of {log.name}", lambda: self.get("status"), 60)["node"]

    def kill(self):
        self.process.kill()
        self.process.communicate()

    def run(self, *words):
        done = subprocess.run([*self.command, "--json", *map(str, words)], capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)

    def get(self, route):
        """The response of a control route, or nothing while the node does not answer."""
        try:
            address = json.loads((self.data / "node.json").read_text())["http"]
            headers = {"Authorization": f"Bearer {(self.data / 'admin.token').read_text().strip()}"}
            with urllib.request.urlopen(urllib.request.Request(f"{address}/starling/v1/{route}", headers=headers), timeout=10) as response:
                return json.load(response)
        except OSError:
            return {}

    def model(self):
        return self.get(f"models/{MODEL}")

    def steps(self, first=1):
        return self.get(f"steps/{MODEL}?from={first}").get("steps", [])

    def reach(self, version):
        return until(f"version {version}", lambda: self.steps(version), 1800)

    def limit(self, cores):
        is_first_version = (CGROUPS / "cpu/cpu.cfs_quota_us").exists()
        self.cgroup = self.cgroup or (CGROUPS / "cpu" if is_first_version else CGROUPS) / f"starling-test-{self.process.pid}"
        self.cgroup.mkdir(exist_ok=True)
        quota = round(cores * PERIOD_US)
        files = {"cpu.cfs_period_us": PERIOD_US, "cpu.cfs_quota_us": quota} if is_first_version else {"cpu.max": f"{quota} {PERIOD_US}"}
        for name, value in {**files, "cgroup.procs": self.process.pid}.items():
            (self.cgroup / name).write_text(str(value))

    def cpu_seconds(self, thread_name=""):
        """The CPU time of the threads whose names contain `thread_name`."""
        process = pathlib.Path(f"/proc/{self.process.pid}")
        stats = [path.read_text().rpartition(")") for path in process.glob("task/*/stat" if thread_name else "stat")]
        ticks = sum(int(field) for name, _, fields in stats if thread_name in name for field in fields.split()[11:13])
        return ticks / os.sysconf("SC_CLK_TCK")


class Pool:
    """A context in which nodes run. Their directories stay if it ends with an error."""

    def __enter__(self):
        self.root = pathlib.Path(tempfile.mkdtemp(prefix="starling-pool-"))
        self.nodes = []
        return self

    def __exit__(self, error, *_):
        for node in reversed(self.nodes):
            if node.process.poll() is None:
                node.kill()
            if node.cgroup:
                until("the end of a node's children", lambda node=node: not (node.cgroup / "cgroup.procs").read_text())
                node.cgroup.rmdir()
        if error:
            print(f"the logs are in {self.root}")
        else:
            shutil.rmtree(self.root)

    def add(self, *options, invited=True, program="starling"):
        ticket = self.nodes and self.nodes[0].run("ticket", *([] if invited else ["--strangers"]))["ticket"]
        words = ["join", ticket] if ticket else ["node", "run"]
        self.nodes.append(Node(self.root / f"node-{len(self.nodes)}", [*words, *options], program))
        return self.nodes[-1]

    def server(self, *options, **how):
        return self.add("--role", "server", "--threads", "1", "--device", "cpu", *options, **how)

    def client(self, agent, slots):
        return self.add("--role", "client", "--trust-strangers", "--agent", agent, "--agent-mode", "worker", "--slots", str(slots))

    def submit(self, job, rows=()):
        """Submits a job file that may name `rows.jsonl`."""
        (self.root / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        (self.root / "job.toml").write_text(job)
        return self.nodes[0].run("job", "submit", self.root / "job.toml")

    def leader(self):
        return until("a leader", lambda: next((node for node in self.nodes if node.model().get("is_leader")), None))
