"""What judges read, and where their scores count. `starling` must be in PATH."""

import http.server
import json
import threading
import unittest

from harness import Node, starling
from small_jobs import ROWS, Case

CONTEXT_BYTES = 32_000


class Judge(http.server.BaseHTTPRequestHandler):
    """Gives 10 to an episode in which it finds the mark, and refuses a question beyond its context."""

    def do_POST(self):
        question = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["messages"][-1]["content"]
        message = {"content": "10" if "MARK" in question else "5"}
        fits = len(question) <= CONTEXT_BYTES
        body = json.dumps({"choices": [{"message": message}]} if fits else {"error": "the context length is exceeded"}).encode()
        self.send_response(200 if fits else 400)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def agent(episode):
    """Its first call has the mark, and each call adds a conversation of 400 bytes, of which the engine computes few."""
    for call in range(episode.task["calls"]):
        episode.chat([{"role": "user", "content": str(call or "MARK").rjust(400, "x")}], max_tokens=1)
    return 7


class Judged(Case):
    def test_a_judge_reads_the_start_of_a_long_episode_and_exports_have_only_whole_rewards(self):
        service = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Judge)
        threading.Thread(target=service.serve_forever, daemon=True).start()
        self.addCleanup(service.server_close)
        self.addCleanup(service.shutdown)
        node = Node(self, self.out / "node", "node", "run", "--service", f"wise=http://127.0.0.1:{service.server_port}/v1")
        sets = [starling.TaskSet(name, [{"calls": calls}], [{"calls": 1}]) for name, calls in {"fits": 65, "exceeds": 85}.items()]
        judges = [{"name": "marked", "rubric": "It has the mark.", "service": "wise", "model": "any"}]
        keys = {"judges": judges, "reward_weight": 0, "evaluate": {"at_end": True, "samples": 1}}
        job = self.train(data=node.data, tasks=sets, agent=agent, **keys)
        (step,) = job
        self.assertEqual([step.metrics["reward/fits"], step.metrics["reward/exceeds"]], [1, 0.5])

        node.command("rollout", "export", job.id, "--evaluations", "--out", self.out / "episodes.jsonl")
        rows = map(json.loads, (self.out / "episodes.jsonl").read_text().splitlines())
        self.assertEqual({(row["step"], row["reward"]) for row in rows}, {(1, 1), (1, 0.5), (1, None)})

    def test_an_evaluation_that_only_comparisons_would_score_is_refused(self):
        keys = {"tasks": ROWS, "agent": agent, "judges": [{"name": "better", "compare": "Which?", "service": "wise", "model": "any"}]}
        with self.assertRaisesRegex(starling.Error, "evaluate: .* only judges with `compare`"):
            self.train(**keys, heldout=ROWS, reward_weight=0)
        self.train(**keys, reward_weight=0).stop()


if __name__ == "__main__":
    unittest.main()
