"""AgentJet's whole life cycle over its wire, as its SwarmClient goes through it.

    agentjet_client.py http://NODE http://OTHER_NODE ADMIN_TOKEN MODEL

Two clients at two nodes; one is killed. Ends with 0 when every status and phrase was the expected one. A client's own
delays (5 and 15 s) are shortened: what they would miss has tests of its own in the gateway.
"""

import io
import json
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
import uuid
import zipfile

from harness import PATIENCE, until

LIMIT = 60 * PATIENCE
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def call(url, body=None, key=None, kind="application/json"):
    """Status and JSON of a GET, or of a POST where there is a body."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    headers = {"Content-Type": kind, **({"Authorization": f"Bearer {key}"} if key else {})}
    try:
        with OPENER.open(urllib.request.Request(url, data, headers), timeout=LIMIT) as answer:
            return answer.status, json.load(answer)
    except urllib.error.HTTPError as refused:
        return refused.code, json.load(refused)


def expect(what, got, wanted):
    if got != wanted:
        raise AssertionError(f"{what}: expected {wanted!r}, got {got!r}")


class Client:
    """The parts of AgentJet's SwarmClient that reach the wire."""

    def __init__(self, url):
        self.url, self.uuid, self.seen = url, str(uuid.uuid4()), []
        self.lock = threading.Lock()

    def get(self, path):
        status, answer = call(f"{self.url}/{path}")
        expect(path, status, 200)
        return answer

    def post(self, path, body, status=200):
        got, answer = call(f"{self.url}/{path}", body)
        expect(f"{path}: {answer}", got, status)
        return answer

    def status(self):
        """The engine's state; each change of it is remembered."""
        state = self.get("get_engine_status")["engine_status"].removeprefix("ENGINE.")
        with self.lock:
            if not self.seen or self.seen[-1] != state:
                self.seen.append(state)
        return state

    def step(self):
        return self.get("get_engine_status")["global_step"]

    def wait_for(self, *states):
        return until(lambda: self.status() in states)

    def try_claim(self, kind="train", task="", patience=30):
        policy = {"ratio": 1.5, "expected_batch_size": 2, "expected_num_repeat": 2, "current_task_id": task}
        return self.post("claim_episode", {
            "client_uuid": self.uuid, "episode_type": kind, "discard_episode_timeout": patience, "throttle_policy": policy,
        })

    def begin(self, **more):
        """Claims an episode, as patiently as the phrases of refusals allow."""
        known = ("Engine is syncing weights", "Engine is in post-rolling phase", "No available episodes to claim.")

        def claim():
            self.wait_for("ROLLING")
            claimed = self.try_claim(**more)
            if not claimed["success"]:
                expect("episode_uuid of a refused claim", claimed["episode_uuid"], "")
                assert any(phrase in claimed["fail_cause"] for phrase in known), claimed
            return claimed["success"] and claimed
        return until(claim)

    def chat(self, claimed, text):
        base = "/".join([self.url, *claimed["openai_base_url"].split("/")[3:]])
        message = {"role": "user", "content": text}
        body = {"model": "agentjet-model", "messages": [message], "max_tokens": 4}
        return call(f"{base}/chat/completions", body, claimed["openai_api_key"])

    def named(self, claimed):
        return {"client_uuid": self.uuid, "episode_uuid": claimed["episode_uuid"]}

    def end(self, claimed, task, reward, status=200):
        output = {"reward": reward, "is_success": None, "metadata": {"task_id": task}, "log_metrics": {}}
        ended = {**self.named(claimed), "workflow_output": output, "task_id": task, "declare_client_active": True}
        return self.post("end_episode", ended, status)

    def run(self, task, reward):
        claimed = self.begin(task=task)
        status, answer = self.chat(claimed, "12+34")
        expect(f"chat: {answer}", status, 200)
        expect("end", self.end(claimed, task, reward), {"success": True})
        return claimed

    def group(self, task, rewards=(1.0, 0.0)):
        for reward in rewards:
            self.run(task, reward)

    def pool(self):
        return self.get("get_current_batch_rollout_pool_information")


def configuration(model, method):
    """As `AgentJetJob` dumps it, with keys that mean nothing here."""
    return json.dumps({  # JSON is YAML
        "ajet": {
            "experiment_name": method, "backbone": "verl", "model": {"path": model},
            "data": {"train_batch_size": 2, "max_prompt_length": 3000},
            "rollout": {"num_repeat": 2, "temperature": 1.0, "top_k": -1, "max_response_length_in_one_turn": 8,
                        "gpu_memory_utilization": 0.85},
            "trainer_common": {"optim": {"lr": 1e-6}, "use_kl_loss": False, "total_training_steps": None,
                               "algorithm": {"adv_estimator": "grpo"}},
            "swarm_mode_sample_collection_method": method, "no_such_key": 1,
        },
        "hydra": {"searchpath": []},
    })


def start(client, model, method):
    synced = client.post("sync_train_config", {"yaml_as_string": configuration(model, method)})
    expect("unknown keys", synced["unknown"], ["ajet.no_such_key"])
    assert "ajet.rollout.gpu_memory_utilization" in synced["ignored"], synced
    # SwarmClient remembers a state for half a second, and gives up if it is offline behind its start.
    asked, state = time.monotonic(), client.status()
    started = client.post("start_engine", {})
    assert started["success"] and isinstance(started["pid"], int), started
    if time.monotonic() - asked >= 0.5:
        state = client.status()
    assert state != "OFFLINE", "started, and offline"
    client.wait_for("ROLLING")
    expect("method", client.pool()["sample_collection_method"], method)


def stop(client):
    expect("stop", client.post("stop_engine", {})["success"], True)
    client.wait_for("OFFLINE")


def before_the_start(alice, token, model):
    expect("state", alice.status(), "OFFLINE")
    refused = alice.try_claim()
    assert not refused["success"] and "OFFLINE" in refused["fail_cause"], refused
    unconfigured = alice.post("start_engine", {})
    assert not unconfigured["success"] and "sync_train_config" in unconfigured["error"], unconfigured
    bad = configuration(model, "rollout_until_finish_enough_tasks").replace('"num_repeat": 2', '"num_repeat": 1')
    detail = alice.post("sync_train_config", {"yaml_as_string": bad}, 422)["detail"][0]["msg"]
    assert "ajet.rollout.num_repeat" in detail and "2 to 256" in detail and "1" in detail, detail
    alice.post("sync_train_config", {}, 422)

    code = io.BytesIO()
    with zipfile.ZipFile(code, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("ajet/__init__.py", "VERSION = 1\n")
    expect("code without a token", call(f"{alice.url}/sync_train_code", code.getvalue(), kind="application/zip")[0], 403)
    status, kept = call(f"{alice.url}/agentjet/{token}/sync_train_code", code.getvalue(), kind="application/zip")
    expect(f"code with a token: {kept}", (status, kept["success"]), (200, True))
    sys.path.insert(0, kept["temp_ajet_code_path"])
    import ajet
    expect("the code that was kept", ajet.VERSION, 1)


def enough_tasks(alice, bob, script):
    """Two clients, one of which is killed with an episode in its hands."""
    first = alice.step()
    victim = subprocess.Popen([sys.executable, script, "--victim", bob.url], stdout=subprocess.PIPE, text=True)
    lost = json.loads(victim.stdout.readline())
    victim.kill()
    victim.wait()
    assert any(e["client_uuid"] == lost["client_uuid"] for e in bob.post("get_episode_buffer", {})["buffer"])

    alice.group("a")
    pool = until(lambda: (p := alice.pool())["completed_episodes"] == 2 and p)
    expect("completed tasks", (pool["completed_tasks"], pool["completed_task_target"]), (1, 2))
    expect("whose", pool["completed_tasks_client_uuids"], {"a": [alice.uuid] * 2})

    aborted = alice.begin(task="b")
    expect("details", {type(v) for d in alice.pool()["running_episode_details"].values() for v in d.values()}, {str})
    expect("can continue", alice.post("can_continue_episode", alice.named(aborted))["can_continue"], True)
    bobs = {**alice.named(aborted), "client_uuid": bob.uuid}
    alice.post("abort_episode", bobs, 404)
    expect("abort", alice.post("abort_episode", alice.named(aborted)), {"success": True})
    expect("can continue", alice.post("can_continue_episode", alice.named(aborted))["can_continue"], False)
    expect("chat of an aborted episode", alice.chat(aborted, "1+1")[0], 409)
    alice.end(aborted, "b", 1.0, 400)

    evaluated = alice.begin(kind="eval")
    expect("chat of an evaluation", alice.chat(evaluated, "1+1")[0], 200)
    expect("end of an evaluation", alice.end(evaluated, "b", 1.0), {"success": True})
    expect("the pool after it", alice.pool()["completed_episodes"], 2)

    # The second task completes the batch, through the other node.
    last = bob.begin(task="b")
    bob.run("b", 0.0)
    bob.chat(last, "1+1")
    ended = [bob.end(last, "b", 1.0) for _ in range(2)]
    expect("an end that is sent again", ended, [{"success": True}] * 2)
    until(lambda: alice.step() > first)
    alice.wait_for("ROLLING")
    expect("global step", alice.step(), first + 1)
    until(lambda: not bob.post("get_episode_buffer", {})["buffer"])
    agreed = alice.post("agree_sync_weight", {"client_uuid": alice.uuid})
    assert not agreed["success"] and "method" in agreed["failure_reason"], agreed
    refused = alice.post("start_engine", {}, 400)
    assert "OFFLINE" in refused["detail"], refused


def steps_once(client, what):
    """Runs `what`, after which one step and no more is committed."""
    before = client.step()
    what()
    until(lambda: client.step() == before + 1)


def agreement(alice, bob, all_of_them):
    alice.run("a", 1.0)
    bob.run("a", 0.0)
    until(lambda: alice.pool()["completed_episodes"] == 2)
    agree = lambda client: client.post("agree_sync_weight", {"client_uuid": client.uuid})
    stranger = Client(alice.url)
    assert not agree(stranger)["success"], "it has no episode in the step"
    if all_of_them:
        expect("alice agrees", agree(alice), {"success": True, "failure_reason": ""})
        time.sleep(1.5)
        expect("bob was not asked", alice.status(), "ROLLING")
    steps_once(alice, lambda: expect("the last agrees", agree(bob), {"success": True, "failure_reason": ""}))
    # It looks once every 5 s for one of these.
    time.sleep(1)
    assert bob.status() in ("ROLLING_POST", "WEIGHT_SYNCING"), bob.seen


def life(alice, bob, token, model, script):
    before_the_start(alice, token, model)
    start(alice, model, "rollout_until_finish_enough_tasks")
    enough_tasks(alice, bob, script)
    stop(alice)
    start(alice, model, "rollout_until_finish_enough_episodes")
    steps_once(alice, lambda: [alice.run(task, 1.0 - i % 2) for i, task in enumerate("abcd")])
    stop(alice)
    start(alice, model, "rollout_until_finish_enough_non_dummy_tasks")
    alice.group("dull", (1.0, 1.0))
    steps_once(alice, lambda: [alice.group(task) for task in "ab"])
    stop(alice)
    for method, all_of_them in (("any_client", False), ("all_clients", True)):
        start(alice, model, f"rollout_until_{method}_agree_sync_weight")
        agreement(alice, bob, all_of_them)
        stop(alice)


if __name__ == "__main__":
    if sys.argv[1] == "--victim":
        me = Client(sys.argv[2])
        claimed = me.begin(task="lost", patience=8)
        me.chat(claimed, "12+34")
        print(json.dumps(me.named(claimed)), flush=True)
        time.sleep(LIMIT)
    else:
        life(Client(sys.argv[1]), Client(sys.argv[2]), sys.argv[3], sys.argv[4], sys.argv[0])
        print("every status and phrase was the expected one")
