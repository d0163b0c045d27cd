"""Clients install a deployed agent's packages from an index on this machine. `starling` must be in PATH, and uv installed."""

import functools
import http.server
import os
import pathlib
import sys
import threading
import unittest
import zipfile
from unittest import mock

from harness import needs, starling, until
from local_pool import MODEL, Pool, steps_of

JOB = f"""
    model = {{ name = "{MODEL}", from = "embedded" }}
    steps = 100000
    groups_per_step = 1
    group_size = 2
    tasks = [{{ name = "rows", train = "rows.jsonl" }}]
"""
AGENT = """
import json, os, sys, scoring
for line in sys.stdin:
    reward = scoring.REWARD * (not os.access(scoring.__file__, os.W_OK))
    print(json.dumps({"episode": json.loads(line)["episode"], "reward": reward}), flush=True)
"""


class Index(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        self.server.requests.append(self.path)


@needs("bubblewrap")
class BundledPackages(unittest.TestCase):
    def serve_index(self, folder):
        (folder / "scoring").mkdir(parents=True)
        with zipfile.ZipFile(folder / "scoring/scoring-1-py3-none-any.whl", "w") as wheel:
            wheel.writestr("scoring.py", "REWARD = 0.75")
            # Python runs such a line at each start.
            wheel.writestr("scoring.pth", "import os, sys; 'UV_DEFAULT_INDEX' in os.environ and sys.exit('it ran in the installer')")
            wheel.writestr("scoring-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: scoring\nVersion: 1\n")
            wheel.writestr("scoring-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
            wheel.writestr("scoring-1.dist-info/RECORD", "")
        index = http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Index, directory=folder))
        index.requests = []
        threading.Thread(target=index.serve_forever, daemon=True).start()
        self.addCleanup(index.server_close)
        self.addCleanup(index.shutdown)
        path = f"{pathlib.Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        variables = mock.patch.dict(os.environ, UV_DEFAULT_INDEX=f"http://127.0.0.1:{index.server_port}", PATH=path, no_proxy="127.0.0.1")
        variables.start()
        self.addCleanup(variables.stop)
        return index

    def test_only_a_client_that_was_asked_installs_and_its_failures_reach_the_deployer(self):
        def deploy(requirements):
            (bundle / "requirements.txt").write_text(requirements)
            server.command("agent", "deploy", bundle)

        def fails_with(cause):
            until(lambda: cause in str(newest()["newest_failure"]))
            self.assertEqual((newest()["standing"], newest()["failed"]), ("current", 0))

        def newest():
            return server.command("agent", "status")["bundles"][0]

        with Pool() as pool:
            index, server, bundle = self.serve_index(pool.root / "index"), pool.server(), pool.root / "bundle"
            bundle.mkdir()
            (bundle / "agent.py").write_text(AGENT)
            (bundle / "agent.toml").write_text('command = "python3 agent.py"\nmode = "worker"\nrequirements = "requirements.txt"\n')
            pool.submit(JOB, [{"id": "a"}])
            with self.assertRaisesRegex(starling.Error, "line 1: expected a package.*URLs are not allowed"):
                deploy("-e .")
            deploy("scoring==2")
            unasked = pool.add("--role", "client", "--agent", "deployed", "--slots", "1")
            fails_with("without --agent-install")
            self.assertEqual(index.requests, [])
            unasked.stop()

            pool.add("--role", "client", "--agent", "deployed", "--agent-install", "--slots", "2")
            fails_with("scoring==2")
            deploy("scoring==1")
            self.assertEqual(until(lambda: steps_of(server))[0]["metrics"]["reward"], {"rows": 0.75})

            downloads = len(index.requests)
            (bundle / "agent.py").write_text(AGENT.replace("scoring.REWARD", "2 * scoring.REWARD"))
            deploy("scoring==1")
            until(lambda: newest()["reward"] == 1.5)
            self.assertEqual(len(index.requests), downloads)
