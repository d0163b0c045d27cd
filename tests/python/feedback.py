"""Learning from live traffic: calls, ratings, the gate, and what is stored. `starling` must be in PATH."""

import json
import re
import secrets
import subprocess
import time
import unittest
import urllib.request

from harness import starling, until
from local_pool import Pool
from rating_app import SERVED, App, served, tasks_of, text_of, train

SMALL = {"groups_per_step": 2, "group_size": 2, "feedback": {"settle": "1s"}}
HELDOUT = tasks_of("sums", "heldout")[:4]
KEYS = {name: secrets.token_hex(32) for name in ("shop", "desk")}
TOKEN = secrets.token_hex(32)


class Level:
    """A reward function whose held-out score is the one that the test has set."""

    __name__ = "level"
    score = 0.5

    def __call__(self, completions, **_):
        return [self.score] * len(completions)


def files_with(node, text):
    """Rollouts have a text as its tokens, which are its bytes for the embedded model."""
    return [path.relative_to(node.data).parts[0] for path in node.data.rglob("*") if path.is_file() and text.encode() in path.read_bytes()]


class Case(unittest.TestCase):
    def setUp(self):
        self.pool = self.enterContext(Pool())

    def with_keys(self):
        file = self.pool.root / "keys.toml"
        file.write_text("".join(f'[[keys]]\nname = "{name}"\nkey = "{key}"\n' for name, key in KEYS.items()))
        return "--http-keys", file, "--http-token", TOKEN

    def fill_step(self, app):
        """Rates a batch of calls with different rewards, and returns their ids."""
        calls = [app.ask(f"{number}+17")["id"] for number in range(20, 24)]
        self.assertEqual([app.rate(call, reward) for call, reward in zip(calls, (-2, 0.5, 7, 7))], [200] * 4)
        return calls

    def until_trained(self, app, calls):
        until(lambda: {app.state(call) for call in calls} == {"trained"})


class Ratings(Case):
    def test_every_api_gives_an_id_that_trains_once_streamed_or_not(self):
        node = self.pool.server()
        job = train(self, node, groups_per_step=4, group_size=2, feedback={"settle": "1s"})
        app, chat = App(node), {"messages": [{"role": "user", "content": "12+34"}], "max_tokens": 5}
        app.until_recorded()
        bodies = {"chat/completions": chat, "messages": chat, "completions": {"prompt": "12+"}, "responses": {"input": "12+34"}}
        calls = []
        for route, body in bodies.items():
            for stream in (False, True):
                status, response, warning = app.send(f"/learn/v1/{route}", {**body, "model": SERVED, "stream": stream})
                self.assertEqual((status, warning), (200, ""), response)
                calls.append(re.search(r'"id": ?"([^"]+)"', response)[1] if stream else response["id"])
        self.assertEqual({app.state(call) for call in calls}, {"waiting"})
        for reward, call in enumerate(calls):
            starling.rate(call, -1, data=node.data)
            starling.rate(call, reward, metrics={"stars": 3}, base_url=node.control_api()["http"] + "/learn")
        self.until_trained(app, calls)
        self.assertEqual((app.rate(calls[3], 3), app.rate(calls[3], 4)), (200, "call_sealed"))
        self.assertEqual(sorted(episode["reward"] for episode in job.episodes()), list(range(8)))
        report = served(node)
        self.assertEqual([report["calls"][count] for count in ("ratings", "trained", "rated", "sealed")], [8, 8, 0, 0])
        self.assertEqual((len(report["versions"]), report["calls"]["versions"]["0"]["reward_sum"]), (1, 28))
        with urllib.request.urlopen(node.control_api()["http"] + "/metrics") as metrics:
            self.assertRegex(metrics.read().decode(), r'starling_feedback_mean_rating\{.*version="0".*\} 3.5')

    def test_bad_ratings_are_refused_by_field_and_keys_reach_only_their_own_calls(self):
        node = self.pool.server(*self.with_keys())
        train(self, node, **SMALL)
        shop, desk, operator = (App(node, key) for key in (*KEYS.values(), TOKEN))
        shop.until_recorded()
        call = shop.ask("1+2", user="ada")["id"]
        for body, field in [
            ({"ids": [call], "reward": 1e39}, "reward"),
            ({"ids": [call], "reward": "good"}, "reward"),
            ({"ids": [], "reward": 1}, "ids"),
            ({"ids": [call] * 257, "reward": 1}, "ids"),
            ({"ids": [call], "reward": 1, "metrics": {f"m{n}": 1 for n in range(33)}}, "metrics"),
            ({"ids": [call, "chatcmpl-1"], "reward": 1}, "ids[1]"),
        ]:
            status, response, _ = shop.send("/v1/feedback", body)
            self.assertIn(status, (400, 404))
            self.assertIn(field, response["error"]["message"])
        self.assertEqual(shop.send("/v1/feedback", f'{{"ids": ["{call}"], "reward": NaN}}')[0], 400)
        made_up = call[:-8] + "0" * 8
        self.assertEqual(*(desk.send("/v1/feedback", {"ids": [each], "reward": 1}) for each in (call, made_up)))
        self.assertEqual(desk.send("/v1/feedback/forget", {"user": "ada"})[1], {"deleted": 0, "sealed": 0})
        self.assertEqual([app.state(call) for app in (shop, desk, operator)], ["waiting", "call_not_found", "waiting"])
        self.assertEqual(shop.rate(shop.ask("1+2", base="/v1")["id"], 1), "call_not_found")
        self.assertIn("`n` must be 1", shop.ask("1+2", n=2)["warning"])

    def test_ratings_outlast_a_restart_and_a_job_and_come_through_any_node(self):
        server = self.pool.server()
        gateway = self.pool.add("--role", "client")
        job, app, other = train(self, server, **SMALL), App(gateway), App(server)
        app.until_recorded()
        calls = [app.ask(f"{number}+1")["id"] for number in range(4)]
        job.stop()
        until(lambda: "no running job" in app.ask("1+1")["warning"])
        self.assertEqual([other.rate(call, reward) for reward, call in enumerate(calls)], [200] * 4)
        gateway.kill()
        self.assertEqual(other.rate(calls[0], 0), "gateway_unavailable")
        self.assertRaisesRegex(starling.Error, gateway.id[:8], server.command, "feedback", "forget", "ada")
        gateway.start()
        starling.resume(job, steps=1, data=server.data).wait()
        self.until_trained(other, calls)

    def test_calls_are_answered_and_rated_without_a_leader(self):
        servers = [self.pool.server() for _ in range(3)]
        job, app = train(self, servers[0], **SMALL), App(servers[0])
        app.until_recorded()
        until(lambda: len(servers[0].get(f"models/{job.model}")["voters"]) == 3 and SERVED in str(servers[0].status()["serving"]))
        for server in servers[1:]:
            server.kill()
        until(lambda: not servers[0].get(f"models/{job.model}").get("leader"))
        self.assertEqual(text_of(app.ask("47+38", seed=5)), text_of(app.ask("47+38", base="/v1", seed=5)))
        calls = self.fill_step(app)
        self.assertEqual({app.state(call) for call in calls}, {"rated"})
        servers[1].start()
        self.until_trained(app, calls)

    def test_unrated_calls_train_with_their_default(self):
        node = self.pool.server()
        job, app = train(self, node, **{**SMALL, "feedback": {"unrated": 0, "wait": "3s", "settle": "1s"}}), App(node)
        app.until_recorded()
        calls = [app.ask(f"{number}+1")["id"] for number in range(3)]
        app.rate(calls[2], -1)
        self.until_trained(app, calls)
        self.assertEqual(sorted(episode["reward"] for episode in job.episodes()), [-1, 0, 0, 0])


class Gate(Case):
    def answers(self, node):
        response = App(node).ask("47+38", base="/v1", temperature=0, logprobs=True)
        return [(token["token"], round(token["logprob"], 5)) for token in response["choices"][0]["logprobs"]["content"]]

    def next_answers(self, node, former):
        until(lambda: self.answers(node) != former)
        # The first answer that differs may have begun with the former weights.
        return self.answers(node)

    def test_only_versions_that_pass_are_served_and_a_rollback_holds(self):
        told = self.pool.root / "told"
        told.touch()
        node = self.pool.server("--notify-command", f"sh -c 'echo $STARLING_EVENT >> {told}'")
        level, app = Level(), App(node)
        job = train(self, node, **SMALL, heldout=HELDOUT, reward=level, evaluate={"every": 1, "greedy": 4})
        app.until_recorded()

        def step(number, score):
            until(lambda: (served(node)["gate"] or {}).get("step") == number - 1)
            level.score = score
            self.fill_step(app)
            return until(lambda: (gate := served(node)["gate"])["step"] == number and gate["verdict"])

        first = self.answers(node)
        self.assertEqual((step(1, 0.4), self.answers(node)), ("failed", first))
        self.assertEqual(step(2, 0.49), "promoted")
        second = self.next_answers(node, first)
        # The best score is still the start's, so small losses cannot add up.
        self.assertEqual((step(3, 0.475), self.answers(node)), ("failed", second))
        node.command("model", "rollback", SERVED)
        until(lambda: self.answers(node) == first)
        self.assertEqual((step(4, 0.9), self.answers(node)), ("suspended", first))
        node.command("model", "promote", f"{job.id}@best")
        best = self.next_answers(node, first)
        self.assertEqual([version["kind"] for version in served(node)["versions"]], ["first", "gate", "rollback", "owner"])
        until(lambda: {"promoted", "gate_failed", "rolled_back"} <= set(told.read_text().split()))

        job.stop()
        job.thread.join()
        # A second run begins from the first weights, and must not replace the better version of the first one.
        level.score = 0.5
        train(self, node, **SMALL, heldout=HELDOUT, reward=level, evaluate={"every": 1, "greedy": 4})
        app.until_recorded()
        self.assertEqual((step(1, 0.6), self.answers(node)), ("failed", best))
        node.kill()
        node.start()
        self.assertEqual(self.answers(node), best)


class Privacy(Case):
    def test_calls_stay_on_their_gateway_until_they_are_forgotten_or_expire(self):
        server = self.pool.server()
        gateway = self.pool.add("--role", "client")
        job, app = train(self, server, **{**SMALL, "feedback": {"settle": "1s", "keep": "20s"}}), App(gateway)
        app.until_recorded()
        plain, unrated = app.ask("qzplainqz", base="/v1", seed=5), app.ask("qzunratedqz", user="ada@example.org")
        self.assertEqual(text_of(app.ask("47+38", seed=5)), text_of(app.ask("47+38", base="/v1", seed=5)))
        self.assertEqual((app.state(plain["id"]), app.state(unrated["id"])), ("call_not_found", "waiting"))
        self.until_trained(app, self.fill_step(app))
        self.assertEqual(set(files_with(gateway, "qzunratedqz")), {"recordings"})
        for node, text in [(server, "qzunratedqz"), (server, "qzplainqz"), (gateway, "qzplainqz"), (gateway, "ada@example.org")]:
            self.assertEqual(files_with(node, text), [])
        self.assertEqual(server.command("feedback", "forget", "ada@example.org"), {"deleted": 1, "sealed": 0})
        self.assertEqual(app.rate(unrated["id"], 1), "call_not_found")
        late = app.ask("1+1")["id"]
        rollouts = f"/starling/v1/rollouts?limit=9&job={job.id}"
        self.assertEqual(len(server.request(rollouts)["rollouts"]), 4)
        until(lambda: not files_with(gateway, "qzunratedqz"))
        self.assertEqual(app.rate(late, 1), "call_expired")
        until(lambda: not any(node.request(rollouts)["rollouts"] for node in (server, gateway)))

    def test_one_application_fills_only_its_own_share(self):
        node = self.pool.server(*self.with_keys(), "--feedback-quota", "1MiB")
        train(self, node, **{**SMALL, "feedback": {"settle": "1h"}})
        shop, desk = (App(node, key) for key in KEYS.values())
        shop.until_recorded()
        kept, oldest = desk.ask("1+1")["id"], shop.ask("1+1")["id"]
        time.sleep(1)
        for _ in range(2000):
            response = shop.ask(secrets.token_hex(60), max_tokens=1)
            if "--feedback-quota" in response["warning"]:
                break
            shop.rate(response["id"], 1)
        self.assertIn("--feedback-quota", response["warning"])
        self.assertIn("its share of --feedback-quota is full", node.status_text())
        self.assertEqual((desk.state(kept), desk.ask("1+1")["warning"]), ("waiting", ""))
        self.assertIn(shop.state(oldest), ("waiting", "call_evicted"))
        report = json.loads(subprocess.check_output(["starling", "--data", node.data, "feedback", "status", "--json"]))
        self.assertLessEqual(report["applications"]["shop"]["size_bytes"], 2**20 / 3)


if __name__ == "__main__":
    unittest.main()
