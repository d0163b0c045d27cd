"""Nodes on this machine, each with its own share of the CPU. Quotas need root, and cgroups of version 1 or 2."""

import contextlib
import json
import pathlib
import shutil
import tempfile

from harness import Node, until

MODEL = "pool"
PERIOD_US = 20_000
CGROUPS = pathlib.Path("/sys/fs/cgroup")


class Pool:
    """A context in which nodes train the model `MODEL`. Their directories stay if it ends with an error."""

    def __enter__(self):
        self.root = pathlib.Path(tempfile.mkdtemp(prefix="starling-pool-"))
        self.nodes, self._cgroups = [], set()
        self._cleanups = contextlib.ExitStack()
        self.addCleanup = self._cleanups.callback
        return self

    def __exit__(self, error, *_):
        # A node that is asked to stop would first hand its leadership over.
        for node in reversed(self.nodes):
            node.kill()
        self._cleanups.close()
        for cgroup in self._cgroups:
            until(lambda cgroup=cgroup: not (cgroup / "cgroup.procs").read_text())
            cgroup.rmdir()
        if error:
            print(f"the logs are in {self.root}")
        else:
            shutil.rmtree(self.root)

    def add(self, *options, invited=True, program="starling"):
        ticket = self.nodes and self.nodes[0].command("ticket", *([] if invited else ["--strangers"]))["ticket"]
        words = [*(["join", ticket] if ticket else ["node", "run"]), *options, "--listen", "/ip4/127.0.0.1/tcp/0"]
        self.nodes.append(Node(self, self.root / f"node-{len(self.nodes)}", *words, program=program))
        return self.nodes[-1]

    def server(self, *options, **how):
        return self.add("--role", "server", "--device", "cpu", *options, **how)

    def client(self, agent, slots):
        return self.add("--role", "client", "--trust-strangers", "--agent", agent, "--agent-mode", "worker", "--slots", str(slots))

    def limit(self, node, cores):
        is_first_version = (CGROUPS / "cpu/cpu.cfs_quota_us").exists()
        cgroup = (CGROUPS / "cpu" if is_first_version else CGROUPS) / f"starling-test-{node.process.pid}"
        cgroup.mkdir(exist_ok=True)
        self._cgroups.add(cgroup)
        quota = round(cores * PERIOD_US)
        files = {"cpu.cfs_period_us": PERIOD_US, "cpu.cfs_quota_us": quota} if is_first_version else {"cpu.max": f"{quota} {PERIOD_US}"}
        for name, value in {**files, "cgroup.procs": node.process.pid}.items():
            (cgroup / name).write_text(str(value))

    def submit(self, job, rows=()):
        """Submits a job file that may name `rows.jsonl`."""
        (self.root / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        (self.root / "job.toml").write_text(job)
        return self.nodes[0].command("job", "submit", self.root / "job.toml")

    def leader(self):
        return until(lambda: next((node for node in self.nodes if model_of(node).get("is_leader")), None))


def model_of(node):
    return node.get(f"models/{MODEL}")


def steps_of(node, first=1):
    return node.get(f"steps/{MODEL}?from={first}").get("steps", [])


def reach(node, version):
    """Waits for a version, and returns the steps from it on."""
    return until(lambda: steps_of(node, version), 1800)
