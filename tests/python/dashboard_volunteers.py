"""A volunteer's tokens in the status and on the dashboard, after the leader's death and after a resume.

`tests/tests/dashboard.rs` runs this script, and provides the browser.
"""

import shlex
import sys

from dashboard_episodes import in_browser
from dashboard_resumed import AGENT
from harness import Node, until
from local_pool import MODEL, Pool, model_of, steps_of

JOB = f"""
    name = "open"
    model = {{ name = "{MODEL}", from = "embedded" }}
    strangers = "checked"
    steps = 10000
    groups_per_step = 8
    group_size = 8
    trainer = {{ lora = {{ rank = 1 }} }}
    tasks = [{{ name = "rows", train = "rows.jsonl" }}]
"""


def counted(pool: Pool, volunteer: Node) -> int:
    """Waits until the leader has the tokens of all steps, and returns those that the volunteer gave."""

    def agreed() -> int:
        leader = pool.leader()
        given = sum(step["metrics"]["volunteers"].get(volunteer.id, {"given": 0})["given"] for step in steps_of(leader))
        reported = [(it["tokens"]["given"], it["trial_tokens_left"]) for it in model_of(leader).get("volunteers", ())]
        return given if reported == [(given, 0)] else 0

    return until(agreed, 20)


def main() -> None:
    with Pool() as pool:
        servers = [pool.server("--name", f"desk {number}") for number in range(3)]
        (pool.root / "agent.py").write_text(AGENT)
        client = pool.client(shlex.join([sys.executable, str(pool.root / "agent.py")]), 8)
        volunteer = pool.server("--name", "helper", invited=False)
        job = pool.submit(JOB, [{"id": f"t{row}", "reward": None} for row in range(8)])["job"]
        until(lambda: any(step["metrics"]["accepted_volunteers"] for step in steps_of(servers[0])))
        until(lambda: len(model_of(servers[0])["voters"]) == 3)
        client.command("job", "stop", job)
        leader = until(lambda: next((it for it in servers if it.id == model_of(client).get("leader")), None))
        leader.kill()
        pool.nodes.remove(leader)
        lost = f"{leader.id[:8]} (desk {servers.index(leader)})"
        before = counted(pool, volunteer)

        taken = len(steps_of(pool.leader()))
        client.command("job", "resume", job, "--steps", 2)
        until(lambda: len(steps_of(pool.leader())) >= taken + 2)
        given = counted(pool, volunteer)
        assert given >= before, (given, before)
        links = {"link": client.command("dashboard")["link"], "own": volunteer.command("dashboard")["link"]}
        in_browser("volunteers.mjs", model=MODEL, job=job, given=given, lost=lost, **links)
        refused = [it for node in pool.nodes for it in node.status()["refused"]]
        assert not refused, refused


if __name__ == "__main__":
    main()
