"""dashboard_episodes.py STEPS GROUPS [PROGRAM]: the dashboard lists a job whose episodes are spread over three servers.

PROGRAM is another release for the third server. `tests/tests/dashboard.rs` runs this script, and provides the browser.
"""

import json
import os
import pathlib
import shlex
import subprocess
import sys
from typing import Any

from harness import until
from local_pool import MODEL, Pool

TESTS = pathlib.Path(__file__).parents[1]
GROUP_SIZE = 4
EVALUATED = 8
# Sampling would take most of the time, so only one task in fifty has a completion.
AGENT = f"""
import sys
sys.path.insert(0, {str(TESTS.parent / "python")!r})
import starling
def solve(episode):
    if episode.task["id"].endswith(("00", "50")):
        episode.chat([{{"role": "user", "content": "A <b>Heron</b>.*"}}], max_tokens=1)
    return 1
starling.run(solve)
"""


def in_browser(script: str, **facts: Any) -> None:
    subprocess.run(["node", TESTS / "browser" / script], env={**os.environ, "FACTS": json.dumps(facts)}, check=True)


def submit(pool: Pool, name: str, steps: int, groups: int) -> str:
    """Each task trains once. All rewards are equal, so the steps cost little."""
    job = f"""
        name = "{name}"
        model = {{ name = "{MODEL}", from = "embedded" }}
        steps = {steps}
        groups_per_step = {groups}
        group_size = {GROUP_SIZE}
        replication = 1
        staleness_max = 0
        trainer = {{ lora = {{ rank = 1 }} }}
        evaluate = {{ at_end = true, samples = {EVALUATED} }}
        tasks = [{{ name = "rows", train = "rows.jsonl", heldout = "heldout.jsonl" }}]
    """
    (pool.root / "heldout.jsonl").write_text('{"id": "held-out"}\n')
    rows = [{"id": f"t{row:06}", "question": f"question {row}"} for row in range(steps * groups)]
    return pool.submit(job, rows)["job"]


def main(steps: int, groups: int, program: str = "starling") -> None:
    with Pool() as pool:
        servers = [pool.server(), pool.server(), pool.server(program=program)]
        (pool.root / "agent.py").write_text(AGENT)
        client = pool.client(shlex.join([sys.executable, str(pool.root / "agent.py")]), 32)
        job = submit(pool, "long", steps, groups)
        submit(pool, "next", 2, 1)
        untrained = submit(pool, "untrained", 1, 4096)
        listed = f"rollouts?job={untrained}&limit=8"
        until(lambda: len(servers[0].get(listed).get("rollouts", ())) == 8, 3600)
        servers[0].command("job", "stop", untrained)
        # A restarted server has nothing in its caches.
        servers[1].kill()
        servers[1].start()
        for node in (servers[1], client):
            until(lambda node=node: len(node.get("status")["connected"]) == 3)
        links = {"server": servers[1].command("dashboard")["link"], "client": client.command("dashboard", "--read-only")["link"]}
        sizes = {"steps": steps, "groups": groups, "groupSize": GROUP_SIZE, "evaluated": EVALUATED}
        in_browser("episodes.mjs", links=links, servers=[it.control_api() for it in servers], job=job, untrained=untrained, **sizes)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), *sys.argv[3:])
