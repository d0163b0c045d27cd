"""The dashboard of a job that is resumed with other tasks, after another job has trained its model.

`tests/tests/dashboard.rs` runs this script, and provides the browser.
"""

import json
import shlex
import sys

from dashboard_episodes import in_browser
from harness import until
from local_pool import MODEL, Pool

# Only tasks without a fixed reward change the weights.
AGENT = """
import json, random, sys, urllib.request
for line in sys.stdin:
    episode = json.loads(line)
    reward = episode["task"]["reward"]
    if reward is None:
        body = {"model": episode["model"], "messages": [{"role": "user", "content": "1+1="}], "max_tokens": 2}
        headers = {"authorization": "Bearer " + episode["api_key"], "content-type": "application/json"}
        urllib.request.urlopen(urllib.request.Request(episode["base_url"] + "/chat/completions", json.dumps(body).encode(), headers)).read()
        reward = random.random()
    print(json.dumps({"episode": episode["episode"], "reward": reward}), flush=True)
"""
SETTINGS = """
    groups_per_step = 1
    group_size = 4
    staleness_max = 0
    trainer = { lora = { rank = 1 } }
    evaluate = { at_start = true, every = 2, at_end = true, samples = 2 }
"""


def job_file(pool: Pool, name: str, tasks: str, reward: float | None, keys: str) -> str:
    """The text and the reward of a task tell which file it came from."""
    rows = [{"id": f"{tasks}-{row}", "question": f"{tasks} question", "reward": reward} for row in range(8)]
    (pool.root / f"{tasks}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    file = pool.root / f"{tasks}.toml"
    file.write_text(f"""
        name = "{name}"
        model = {{ name = "{MODEL}", from = "embedded" }}
        tasks = [{{ name = "rows", train = "{tasks}.jsonl", heldout = "heldout.jsonl" }}]
        {keys}
    """)
    return str(file)


def main() -> None:
    with Pool() as pool:
        server = pool.server()
        (pool.root / "agent.py").write_text(AGENT)
        (pool.root / "heldout.jsonl").write_text('{"id": "held-out", "reward": 0.125}\n')
        client = pool.client(shlex.join([sys.executable, str(pool.root / "agent.py")]), 4)
        ids = {}
        for name, reward, steps in [("first", 0.25, 3), ("other", None, 2)]:
            ids[name] = server.command("job", "submit", job_file(pool, name, name, reward, f"steps = {steps}{SETTINGS}"))["job"]
            until(lambda name=name: server.get(f"jobs?named={name}")["jobs"][0]["end"])
        resume = job_file(pool, "first", "resumed", 0.75, "resume = true\nsteps = 3\ngroup_size = 2")
        links = {"link": server.command("dashboard")["link"], "reader": client.command("dashboard", "--read-only")["link"]}
        in_browser("resumed.mjs", data=str(server.data), model=MODEL, resume=resume, **ids, **links)


if __name__ == "__main__":
    main()
