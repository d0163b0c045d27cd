"""The dashboard of a job on three servers, whose rewards come from a judge and lie below 0.

`tests/tests/dashboard.rs` runs this script, and provides the browser.
"""

import json
import shlex
import sys

from dashboard_episodes import in_browser
from harness import until
from local_pool import MODEL, Pool, model_of

STEPS = 4
# The judge's score of each task's episodes. Without one, it follows the agent's random reward.
SCORES = {"failed": -1, "middling": -0.5, "perfect": -0.25, "mixed": None, "limited": None}
AGENT = """
import json, random, sys, urllib.request
for line in sys.stdin:
    episode = json.loads(line)
    body = {"model": episode["model"], "messages": [{"role": "user", "content": "1+1="}], "max_tokens": 2}
    headers = {"authorization": "Bearer " + episode["api_key"], "content-type": "application/json"}
    urllib.request.urlopen(urllib.request.Request(episode["base_url"] + "/chat/completions", json.dumps(body).encode(), headers)).read()
    result = {"unscored": True, "end": "max_turns"} if episode["task"]["id"] == "limited" else {}
    print(json.dumps({"episode": episode["episode"], "reward": 1 + random.random(), **result}), flush=True)
"""
JUDGE = """
import json, sys
for line in sys.stdin:
    asked = json.loads(line)
    score = asked["task"]["task"]["score"] or (asked["task"]["reward"] or 0) / 2 - 1.375
    print(json.dumps({"episode": asked["episode"], "reward": score}), flush=True)
"""
JOB = f"""
    name = "judged"
    model = {{ name = "{MODEL}", from = "embedded" }}
    steps = {STEPS}
    groups_per_step = {len(SCORES)}
    group_size = 4
    staleness_max = 0
    reward_weight = 0
    judges = [{{ name = "strict", program = "strict" }}]
    algorithm = {{ preset = "grpo" }}
    episode = {{ limit_reward = -0.75 }}
    trainer = {{ lora = {{ rank = 1 }} }}
    evaluate = {{ at_end = true, samples = 2 }}
    tasks = [{{ name = "rows", train = "rows.jsonl", heldout = "heldout.jsonl" }}]
"""


def program(pool: Pool, name: str, source: str) -> str:
    (pool.root / name).write_text(source)
    return shlex.join([sys.executable, str(pool.root / name)])


def main() -> None:
    with Pool() as pool:
        judge = program(pool, "judge.py", JUDGE)
        servers = [pool.server("--judge", f"strict={judge}") for _ in range(3)]
        client = pool.client(program(pool, "agent.py", AGENT), 4)
        (pool.root / "heldout.jsonl").write_text('{"id": "held-out", "score": -0.5}\n')
        job = pool.submit(JOB, [{"id": task, "score": score} for task, score in SCORES.items()])["job"]
        until(lambda: all(any(it["end"] for it in model_of(server).get("jobs", ())) for server in servers))
        servers[0].command("rollout", "export", job, "--out", pool.root / "episodes.jsonl")
        rows = map(json.loads, (pool.root / "episodes.jsonl").read_text().splitlines())
        exported = [{key: row[key] for key in ("rollout", "step", "task_id", "reward")} for row in rows if row["step"]]
        links = {"server": servers[1].command("dashboard")["link"], "client": client.command("dashboard", "--read-only")["link"]}
        in_browser("rewards.mjs", links=links, model=MODEL, job=job, steps=STEPS, exported=exported)


if __name__ == "__main__":
    main()
