"""Learning from live traffic, measured: it learns, its gate holds, and it stays fast. `starling` must be in PATH.

`Banking` needs SMOLLM2, a model's directory, and BANKING77, a folder with the data set. SEEDS is the number of seeds.
"""

import contextlib
import importlib.util
import itertools
import os
import pathlib
import random
import re
import statistics
import subprocess
import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import openai
from harness import REPOSITORY, acceptance, starling, until
from local_pool import Pool
from rating_app import LORA, SERVED, App, correct, served, tasks_of, text_of, train

SEEDS = range(1, int(os.environ.get("SEEDS", 3)) + 1)
SUMS, HELDOUT = tasks_of("sums", "train"), tasks_of("sums", "heldout")
STEPS, BATCH = 30, 128
AT_ONCE = {"settle": "0s"}
THREADS = ThreadPoolExecutor(16)


def module_at(path):
    spec = importlib.util.spec_from_file_location(pathlib.Path(path).stem, REPOSITORY / path)
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    return module


def batches(tasks, seed, size):
    endless = itertools.chain.from_iterable(random.Random(seed + 100 * epoch).sample(tasks, len(tasks)) for epoch in itertools.count())
    while True:
        yield list(itertools.islice(endless, size))


def accuracy(node, model, tasks=HELDOUT, temperature=1, repeats=4):
    app = App(node)
    responses = THREADS.map(lambda task: app.ask(task["prompt"], base="/v1", model=model, temperature=temperature), tasks * repeats)
    return statistics.mean(text_of(response) == task["answer"] for response, task in zip(responses, tasks * repeats))


def until_step(job, number):
    until(lambda: job.steps >= number, 900)


class Case(unittest.TestCase):
    def start(self, seed, **keys):
        node = self.enterContext(Pool()).server()
        keys = {"feedback": AT_ONCE, "heldout": HELDOUT, "reward": correct, "steps": STEPS, "sampling": {"max_tokens": 8}, **keys}
        job = train(self, node, seed=seed, **keys)
        App(node).until_recorded()
        return node, job, App(node)

    def answers(self, app, tasks):
        """The id of each response, and whether it is right."""
        responses = THREADS.map(lambda task: app.ask(task["prompt"]), tasks)
        return [(response["id"], text_of(response) == task["answer"]) for response, task in zip(responses, tasks)]

    def rate(self, app, rated):
        self.assertEqual(set(THREADS.map(lambda call: app.rate(call[0], float(call[1])), rated)) - {200}, set())

    def check(self, what, scores, floor):
        print(f"{what}: {[round(score, 3) for score in scores]}, needed {floor}", flush=True)
        self.assertGreaterEqual(statistics.mean(scores), floor)


@acceptance
class Sums(Case):
    def test_single_rated_answers_teach_the_trained_and_the_served_model(self):
        def run(seed):
            node, job, app = self.start(seed)
            for step, tasks in zip(range(STEPS), batches(SUMS, seed, BATCH)):
                until_step(job, step)
                self.rate(app, self.answers(app, tasks))
            job.thread.join()
            return accuracy(node, job.model), accuracy(node, SERVED)

        trained, of_served = zip(*map(run, SEEDS))
        self.check("trained", trained, 0.75)
        self.check("served", of_served, 0.70)

    def test_ratings_that_all_come_after_a_restart_train_once(self):
        def run(seed):
            node, job, app = self.start(seed, heldout=None, reward=None)
            rated = self.answers(app, next(batches(SUMS, seed, STEPS * BATCH)))
            node.stop()
            node.start()
            self.rate(app, rated)
            until_step(job, STEPS)
            until(lambda: served(node)["calls"]["trained"] == len(rated))
            self.assertEqual(len({episode["rollout"] for episode in job.episodes()}), len(rated))
            return accuracy(node, job.model)

        self.check("late ratings", [run(seed) for seed in SEEDS], 0.69)

    def test_complaints_alone_teach(self):
        def run(seed):
            node, job, app = self.start(seed, feedback={"unrated": 0, "wait": "1500ms", **AT_ONCE})
            draw = random.Random(seed)
            for step, tasks in zip(range(STEPS), batches(SUMS, seed, BATCH)):
                until_step(job, step)
                self.rate(app, [(call, -1) for call, is_right in self.answers(app, tasks) if not is_right and draw.random() < 0.3])
            job.thread.join()
            return accuracy(node, job.model)

        self.check("thumbs-down", [run(seed) for seed in SEEDS], 0.64)

    def test_the_gate_keeps_inverted_ratings_from_the_users(self):
        def lowest(seed, margin, every):
            node, job, app = self.start(seed, serve={"as": SERVED, "margin": margin}, evaluate={"every": every}, steps=20)
            scores = []
            for step, tasks in zip(range(20), batches(SUMS, seed, BATCH)):
                until(lambda step=step: job.steps >= step and (served(node)["gate"] or {"step": -1})["step"] >= step // every * every)
                self.rate(app, [(call, is_right != (step >= 10)) for call, is_right in self.answers(app, tasks)])
                scores += [accuracy(node, SERVED, temperature=0, repeats=1)] if step in (11, 16) else []
            job.thread.join()
            time.sleep(1)
            return min(*scores, accuracy(node, SERVED, temperature=0, repeats=1))

        # Without a gate, users get every version at once.
        gated, control = ([lowest(seed, *gate) for seed in SEEDS] for gate in ((0.02, 5), (1, 1)))
        print(f"without a gate: {control}")
        self.check("lowest served accuracy", gated, 0.83)
        self.assertLess(statistics.mean(control), 0.45)

    def test_a_rollback_reaches_every_server_fails_no_call_and_outlasts_its_leader(self):
        servers = [(pool := self.enterContext(Pool())).server(), pool.server(), pool.server()]
        job, app = train(self, servers[0], feedback=AT_ONCE, steps=5), App(servers[0])
        app.until_recorded()

        def greedy(node):
            return [text_of(App(node).ask(task["prompt"], base="/v1", temperature=0)) for task in HELDOUT[:64]]

        before = greedy(servers[0])
        self.rate(app, [(call, not is_right) for call, is_right in self.answers(app, next(batches(SUMS, 1, 5 * BATCH)))])
        job.thread.join()
        servers[0].command("model", "promote", job.id)
        until(lambda: all(greedy(node) != before for node in servers))
        calls = THREADS.map(greedy, servers * 4)
        servers[0].command("model", "rollback", SERVED)
        list(calls)
        until(lambda: all(greedy(node) == before for node in servers))
        leader = next(node for node in servers if node.get(f"models/{SERVED}")["is_leader"])
        leader.kill()
        others = [node for node in servers if node is not leader]
        until(lambda: any(node.get(f"models/{SERVED}")["is_leader"] for node in others))
        self.assertEqual([(greedy(node), served(node)["is_suspended"]) for node in others], [(before, True)] * 2)


@acceptance
class Conversations(Case):
    def test_one_rating_for_all_turns_teaches_the_calculator(self):
        agent = module_at("examples/agents/python/agent.py")
        node = self.enterContext(Pool()).server()
        job = train(self, node, feedback=AT_ONCE, trainer={**LORA, "learning_rate": 5e-4}, groups_per_step=48, steps=STEPS)
        App(node).until_recorded()
        tasks = {part: tasks_of("calculator", part) for part in ("train", "heldout")}

        def converse(task, base):
            ids = []

            def create(**request):
                ids.append((response := client.chat.completions.create(**request, max_tokens=24)).id)
                return response

            client = clients[base]
            noting = SimpleNamespace(chat=SimpleNamespace(completions=SimpleNamespace(create=create)))
            return agent.solve(noting, SERVED, {**task, "expression": task["prompt"][0]["content"]}, "calculator")["reward"], ids

        clients = {base: openai.OpenAI(base_url=node.control_api()["http"] + base, api_key="none") for base in ("/v1", "/learn/v1")}

        def score():
            return statistics.mean(reward for reward, _ in THREADS.map(lambda task: converse(task, "/v1"), tasks["heldout"] * 2))

        before, app, promoted = score(), App(node), 0
        for batch in batches(tasks["train"], 1, 64):
            for reward, ids in THREADS.map(lambda task: converse(task, "/learn/v1"), batch):
                app.rate(ids, reward)
            until(lambda: served(node)["calls"]["rated"] == 0 or job.state != "running")
            if job.steps >= promoted + 5 or job.state != "running":
                promoted = node.command("model", "promote", job.id)["step"]["step"]
            if promoted == STEPS:
                break
        time.sleep(1)
        self.check(f"gain from {before:.3f}", [score() - before], 0.1)


@acceptance
class Banking(Case):
    def tasks(self, intents):
        banking = module_at("tests/learning/banking.py")
        banking.INTENTS = dict(list(banking.INTENTS.items())[:intents])
        return banking.Banking(pathlib.Path(os.environ["BANKING77"]))

    def keys(self, tasks):
        trainer = {**LORA, "learning_rate": 1e-4, "dtype": "bf16", "schedule": {"shape": "constant"}}
        keys = {"groups_per_step": 4, "steps": 24, "sampling": {"max_tokens": 4}, "heldout": tasks.heldout, "reward": correct}
        return {**keys, "model": os.environ["SMOLLM2"], "trainer": trainer}

    def test_single_answers_teach_as_well_as_groups(self):
        tasks = self.tasks(4)
        evaluate = {"greedy": len(tasks.heldout), "at_start": True, "at_end": True}

        def single(seed):
            _, job, app = self.start(seed, **self.keys(tasks), evaluate=evaluate)
            for step, batch in zip(range(24), batches(tasks.tasks(seed, 400), seed, 32)):
                until_step(job, step)
                self.rate(app, self.answers(app, batch))
            job.thread.join()
            return job.evaluations[-1].metrics["heldout_greedy/heldout"]

        def in_groups(seed):
            with Pool() as pool:
                job = starling.train(**self.keys(tasks), tasks=tasks.tasks(seed, 96), seed=seed, evaluate=evaluate, data=pool.server().data)
                return job.wait().evaluations[-1].metrics["heldout_greedy/tasks"]

        groups = [in_groups(seed) for seed in SEEDS]
        print(f"groups of 8: {groups}")
        self.check("single answers", [single(seed) for seed in SEEDS], max(0.45, statistics.mean(groups) - 0.05))

    def test_users_of_two_gateways_teach_three_servers_whose_leader_is_killed(self):
        tasks, pool, draw = self.tasks(8), self.enterContext(Pool()), random.Random(1)
        servers = [pool.server() for _ in range(3)]
        gateways = [pool.add("--role", "client") for _ in range(2)]
        heldout = tasks.heldout[::2]
        keys = {**self.keys(tasks), "heldout": heldout, "evaluate": {"greedy": len(heldout)}, "steps": 100, "groups_per_step": 4}
        job = train(self, gateways[0], **{**keys, "trainer": {**keys["trainer"], "learning_rate": 2e-4}}, feedback={"settle": "1s"})
        apps = [App(node) for node in gateways]
        for app in apps:
            app.until_recorded()
        clients = [openai.OpenAI(base_url=node.control_api()["http"] + "/learn/v1", api_key="none", max_retries=0) for node in gateways]

        def score():
            # The gate has never seen these messages.
            return accuracy(gateways[0], SERVED, tasks.heldout[1::2], temperature=0, repeats=1)

        def ask(numbered):
            number, task = numbered
            response = clients[number % 2].chat.completions.create(model=SERVED, messages=task["prompt"], max_tokens=4)
            return response.id, response.choices[0].message.content == task["answer"]

        def rate(calls):
            for call, is_right in calls:
                starling.rate(call, is_right != (draw.random() < 0.1), base_url=draw.choice(clients).base_url)
                acknowledged.append(call)

        before, late, acknowledged = score(), [], []
        messages = draw.sample(tasks.training, len(tasks.training) // 32 * 32)
        for round_number in range(len(messages) // 32):
            calls = list(THREADS.map(ask, enumerate(messages[32 * round_number :][:32])))
            late.append(calls[16:])
            rate(calls[:16] + (late.pop(0) if round_number >= 3 else []))
            if round_number == 12:
                leader = until(lambda: next((node for node in servers if node.get(f"models/{job.model}").get("is_leader")), None))
                leader.kill()
                leader.start()
            until_step(job, len(acknowledged) // 32 - 1)
        rate(itertools.chain(*late))
        until(lambda: {apps[0].state(call) for call in acknowledged} <= {"trained", "dropped"}, 900)
        until(lambda: served(gateways[0])["gate"]["step"] == job.steps // 5 * 5, 900)
        self.check(f"gain from {before:.3f}", [score() - before], 0.15)
        print(subprocess.check_output(["starling", "--data", gateways[0].data, "feedback", "status"], text=True))
        calls, (at_server,) = served(gateways[0])["calls"], starling.jobs(data=servers[0].data)
        trained = [episode["rollout"] for episode in at_server.episodes(evaluation=False)]
        self.assertEqual(calls["trained"] + sum(calls["dropped"].values()), len(acknowledged))
        self.assertEqual([len(trained), len(set(trained))], [calls["trained"]] * 2)


@acceptance
class Costs(Case):
    def test_recording_and_rating_stay_cheap_with_100_000_waiting_calls(self):
        pool = self.enterContext(Pool())
        server, gateway = pool.server(), pool.add("--role", "client")
        train(self, server, feedback={"settle": "1d"})
        app, calls = App(gateway), []
        app.until_recorded()

        def ms(action, *arguments, **keywords):
            begin = time.perf_counter()
            action(*arguments, **keywords)
            return 1000 * (time.perf_counter() - begin)

        def measure(waiting):
            calls.extend(THREADS.map(lambda number: app.ask(f"{number}+1", max_tokens=1)["id"], range(len(calls), waiting)))
            rating = statistics.median(ms(app.rate, call, 1) for call in random.Random(0).sample(calls, 300))
            added = statistics.median(ms(app.ask, "47+38", seed=1) - ms(app.ask, "47+38", base="/v1", seed=1) for _ in range(300))
            # A node gives freed pages back once a minute.
            time.sleep(62)
            mib = int(re.search(r"VmRSS:\s*(\d+)", pathlib.Path(f"/proc/{gateway.process.pid}/status").read_text())[1]) / 1024
            print(f"{waiting} calls: a rating takes {rating:.2f} ms, recording adds {added:.2f} ms, memory is {mib:.0f} MiB", flush=True)
            return rating, added, mib

        (_, _, few_mib), (rating, added, many_mib) = measure(1000), measure(100_000)
        self.assertTrue(rating < 20 and added < 2 and many_mib < 1.2 * few_mib)


@acceptance
class Tutorial(unittest.TestCase):
    def test_the_two_scripts_teach_the_served_model(self):
        scripts = re.findall(r"^```python\n(.*?)^```", (REPOSITORY / "docs/training/feedback.md").read_text(), re.DOTALL | re.MULTILINE)
        node = self.enterContext(Pool()).server()
        environment = {**os.environ, "STARLING_DATA": str(node.data), "PYTHONPATH": str(REPOSITORY / "python")}
        trainer, app = ([sys.executable, "-c", script.replace("http://127.0.0.1:10086", node.control_api()["http"])] for script in scripts)
        with subprocess.Popen(trainer, cwd=REPOSITORY, env=environment) as training, contextlib.ExitStack() as cleanups:
            cleanups.callback(training.kill)
            until(lambda: served(node)["gate"])
            subprocess.run(app, cwd=REPOSITORY, env=environment, check=True)
            until(lambda: served(node)["gate"]["step"] == 25)
            node.command("job", "stop", "starling-byte")
            self.assertEqual(training.wait(600), 0)
        print(subprocess.check_output(["starling", "--data", node.data, "feedback", "status"], text=True))
        first, *_, last = (version["score"]["mean"] for version in served(node)["versions"])
        self.assertGreater(last, first + 0.05)


if __name__ == "__main__":
    unittest.main()
