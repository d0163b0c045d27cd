"""An application that calls a served model and rates its answers, and the operator's view of it."""

import http.client
import json
import math
import threading
import time
import weakref

from harness import REPOSITORY, starling, until

SERVED = "shop"
LORA = {"lora": {"rank": 16, "alpha": 32}, "learning_rate": 1e-3}


def tasks_of(name, part):
    tasks = map(json.loads, (REPOSITORY / f"tasks/{name}/{part}.jsonl").read_text().splitlines())
    return [{"prompt": [{"role": "user", "content": task["expression"].replace(" ", "")}], "answer": task["answer"]} for task in tasks]


def correct(completions, answer, **_):
    return [float(completion[0]["content"] == right) for completion, right in zip(completions, answer)]


def text_of(response):
    return response["choices"][0]["message"]["content"]


class App:
    """Calls `node` with a key, over one connection for each thread."""

    def __init__(self, node, key=None):
        self.node, self.key, self._of_thread = node, key, threading.local()

    def send(self, path, body=None):
        """The response's status, its body, and its `warning` header."""
        # The node closes idle connections.
        is_fresh = time.monotonic() < getattr(self._of_thread, "used", -math.inf) + 30
        self._of_thread.used = time.monotonic()
        if not is_fresh or self._of_thread.pid != self.node.process.pid:
            address = self.node.control_api()["http"].removeprefix("http://")
            self._of_thread.pid, self._of_thread.connection = self.node.process.pid, http.client.HTTPConnection(address, timeout=120)
            weakref.finalize(self, self._of_thread.connection.close)
        connection, headers = self._of_thread.connection, {"authorization": f"Bearer {self.key}"} if self.key else {}
        connection.request("GET" if body is None else "POST", path, json.dumps(body) if isinstance(body, dict) else body, headers)
        response = connection.getresponse()
        text = response.read().decode()
        is_json = "json" in response.getheader("content-type", "")
        return response.status, json.loads(text) if is_json else text, response.getheader("warning", "")

    def ask(self, prompt, base="/learn/v1", **fields):
        messages = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
        request = {"model": SERVED, "messages": messages, "max_tokens": 8, **fields}
        status, response, warning = self.send(f"{base}/chat/completions", request)
        assert status == 200, response
        return {**response, "warning": warning}

    def rate(self, ids, reward, **fields):
        """200, or the refusal's code."""
        status, response, _ = self.send("/v1/feedback", {"ids": [ids] if isinstance(ids, str) else ids, "reward": reward, **fields})
        return 200 if status == 200 else response["error"]["code"]

    def state(self, call):
        response = self.send(f"/v1/feedback/{call}")[1]
        return response.get("state") or response["error"]["code"]

    def until_recorded(self):
        request = {"model": SERVED, "messages": [{"role": "user", "content": "1+1"}], "max_tokens": 1}
        until(lambda: self.send("/learn/v1/chat/completions", request)[::2] == (200, ""))


def served(node):
    """The served model in the report of `starling feedback status`."""
    return until(lambda: next((model for model in node.get("feedback").get("models", []) if model["versions"]), None))


def train(case, node, **keys):
    """Starts a job on rated calls, whose evaluations a thread runs. Its `thread` ends with the job."""
    job = starling.train(**{"model": "starling-byte", "tasks": "feedback", "serve": SERVED, "trainer": LORA, "data": node.data, **keys})
    job.thread = threading.Thread(target=job.wait, daemon=True)
    job.thread.start()
    case.addCleanup(lambda: job.thread.is_alive() and (job.stop(), job.thread.join(30)))
    return job
