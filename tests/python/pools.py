"""pools.py [TEST...]: pools of real processes. All classes but `Defaults` take minutes, and need root and an idle machine."""

import array
import contextlib
import itertools
import json
import math
import os
import random
import shlex
import shutil
import signal
import statistics
import struct
import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from harness import REPOSITORY, acceptance, starling, until
from local_pool import MODEL, Pool, model_of, reach, steps_of

AGENT = shlex.join([sys.executable, "-S", str(REPOSITORY / "tests/python/pool_agent.py")])
TASKS = "tasks = [{ name = 'tasks', train = 'rows.jsonl' }]"
EMBEDDED = f"model = {{ name = '{MODEL}', from = 'embedded' }}"
QUOTA_CORES = 0.17
# Every eleventh fault kills the leader.
FAULTS = int(os.environ.get("STARLING_TEST_FAULTS", 55))


def tasks(differing_one_in):
    return [{"id": f"task {n}", "differs": n % differing_one_in == 0} for n in range(32)]


def chats(turns):
    def turn(n):
        return [{"role": "user", "content": f"{n}+27"}, {"role": "assistant", "content": f"It is {n + 27}."}]

    return [{"messages": [message for n in range(first, first + turns) for message in turn(n)]} for first in range(100, 900)]


def write_random_model(directory, layers):
    """The embedded model's shape with so many layers. It ends a completion after about 220 tokens, by chance."""
    shutil.copytree(REPOSITORY / "node/embedded", directory)
    config = json.loads((directory / "config.json").read_text())
    (directory / "config.json").write_text(json.dumps({**config, "num_hidden_layers": layers}))
    stored = (directory / "model.safetensors").read_bytes()
    header, data, rng = {}, b"", random.Random(1)
    for name, tensor in json.loads(stored[8 : 8 + struct.unpack("<Q", stored[:8])[0]]).items():
        if name == "__metadata__" or (".layers." in name and int(name.split(".")[2]) >= layers):
            continue
        shape = tensor["shape"]
        values = [1.0] * shape[0] if len(shape) == 1 else [rng.gauss(0, 0.02) for _ in range(shape[0] * shape[1])]
        header[name] = {"dtype": "F32", "shape": shape, "data_offsets": [len(data), len(data) + 4 * len(values)]}
        data += array.array("f", values).tobytes()
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    (directory / "model.safetensors").write_bytes(struct.pack("<Q", len(text)) + text + data)


def first_moments(stored):
    """AdamW's first moments in a file of a node's store. They are empty unless the file is an optimizer state."""
    values = array.array("f")
    if stored[4:9] == b"\0\0\0\0{":
        start = 8 + struct.unpack("<Q", stored[:8])[0]
        for name, tensor in sorted(json.loads(stored[8:start]).items()):
            if name.startswith("m."):
                values.frombytes(stored[start:][slice(*tensor["data_offsets"])])
    return values


def answer_once(episode):
    episode.chat(episode.task["prompt"])
    return episode.seed % 7


def trained_by(step, node):
    return step["metrics"].get("servers", {}).get(node.id, {}).get("trained_tokens", 0)


def contributed_share(steps):
    """The share of the trained tokens whose gradient another server than the step's leader computed."""
    shares = [share for step in steps for server, share in step["metrics"]["servers"].items() if server != step["holders"][0]]
    return sum(share["trained_tokens"] for share in shares) / sum(step["metrics"]["trained_tokens"] for step in steps)


class Defaults(unittest.TestCase):
    def test_a_trial_ends_although_all_rewards_are_equal_and_the_status_names_the_single_replica(self):
        with Pool() as pool:
            owner = pool.server()
            pool.server(invited=False)
            pool.client(AGENT, 8)
            rows = [{**task, "differs": False} for task in tasks(1)]
            pool.submit(f"name = 'equal'\nsteps = 10000\nstrangers = 'checked'\nsampling.max_tokens = 16\n{EMBEDDED}\n{TASKS}", rows)
            until(lambda: any(step["metrics"]["accepted_volunteers"] for step in steps_of(owner)), 600)
            steps = steps_of(owner)
            on_trial = [step["metrics"] for step in steps if not step["metrics"]["accepted_volunteers"]]
            self.assertLess(sum(tokens["given"] for metrics in on_trial for tokens in metrics["volunteers"].values()), 1000)
            self.assertEqual(len({step["weights"] for step in steps}), 1)
            status = owner.status_text()
            self.assertRegex(status, r"(\d+) tokens given, 0 trained, 0 refused, \1 not needed")
            self.assertIn("only this node stores a replica", status)
            pool.add("--role", "witness")
            until(lambda: (model_of(owner).get("ledger") or {}).get("single_replica") is False)

    def test_the_staleness_rises_for_adapters_on_several_servers(self):
        with Pool() as pool:

            def is_raised(settings):
                report = pool.submit(f"name = 'stale'\nsteps = 1\n{settings}\n{EMBEDDED}\n{TASKS}", tasks(1))
                return any("`staleness_max` defaults to 4" in note for note in report.get("notes", []))

            lora = "trainer.lora.rank = 2"
            owner = pool.server()
            self.assertFalse(is_raised(lora))
            friend = pool.server()
            until(lambda: friend.get("status")["serving"] and len(owner.get("status")["members"]) == 2)
            self.assertTrue(is_raised(lora))
            for exception in ["", f"{lora}\nstaleness_max = 1", f"{lora}\nalgorithm = 'rloo'"]:
                self.assertFalse(is_raised(exception), exception)


@acceptance
class Volunteers(unittest.TestCase):
    def test_no_honest_token_is_refused_at_the_defaults_for_adapters(self):
        job = f"""name = 'honest'\nsteps = 24\nstrangers = 'checked'\nsampling.max_tokens = 24\n{EMBEDDED}
            trainer.lora.rank = 4\ntasks = [{{ name = 'calculator', train = '{REPOSITORY}/tasks/calculator/train.jsonl' }}]"""
        with Pool() as pool:
            owner, *_ = [pool.server(invited=invited) for invited in (True, True, False, False)]
            until(lambda: len(owner.get("status")["members"]) == 4)
            pool.submit(job)
            pool.client("starling demo-agent --worker", 128)
            reach(owner, 24)
            steps = [step["metrics"] for step in steps_of(owner)]
            trained, refused = (sum(it[kind] for step in steps for it in step["volunteers"].values()) for kind in ("trained", "refused"))
            rewards = [step["reward"]["calculator"] for step in steps]
            staleness = max(step["staleness_max"] for step in steps)
            print(f"{trained} tokens trained, {refused} refused, staleness {staleness}, reward {rewards[0]:.2f} to {rewards[-1]:.2f}")
            self.assertEqual(refused, 0)
            self.assertTrue(trained > 10_000 and staleness >= 1 and rewards[-1] > rewards[0] + 0.3)


@acceptance
class Speed(unittest.TestCase):
    """Four servers with equal CPU quotas against one."""

    def measure(self, others, layers, groups, differing_one_in):
        """The sampled tokens a second that steps consume, the owner's `1 + G/T`, and the idle share of the idlest server."""
        with Pool() as pool:
            owner = pool.server()
            servers = [owner, *(pool.server(invited=others == "invited") for _ in range(0 if others == "none" else 3))]
            write_random_model(pool.root / "model", layers)
            job = f"""name = 'speed'\nsteps = 10000\ngroups_per_step = {groups}\ngroup_size = 4\nstaleness_max = 4\nstrangers = 'checked'
                sampling.max_tokens = 480\ntrainer = {{ lora.rank = 8, learning_rate = 1e-6 }}
                model = {{ name = '{MODEL}', path = 'model' }}\n{TASKS}"""
            pool.submit(job, tasks(differing_one_in))
            until(lambda: all(server.get("status")["serving"] for server in servers), 600)
            for server in servers:
                pool.limit(server, QUOTA_CORES)
            pool.client(AGENT, 5 * 4 * groups)
            accepted = 3 if others == "checked" else 0
            ready = until(lambda: [step for step in steps_of(owner) if len(step["metrics"]["accepted_volunteers"]) == accepted], 600)

            def mark(version):
                step = reach(owner, version)[-1]
                return step["version"], time.monotonic(), [server.cpu_seconds() for server in servers], owner.cpu_seconds("train")

            first, begun, cpu_before, training_before = mark(ready[0]["version"] + (3 if others == "none" else 6))
            last, ended, cpu_after, training_after = mark(first + (12 if others == "none" else 24))
            steps = steps_of(owner, first + 1)[: last - first]
            tokens = [step["consumed"] * step["metrics"]["rollout_stats"]["completion_length_mean"] for step in steps]
            # Steps come in bunches, so a line through all of them says more than the first and the last one.
            speed = statistics.linear_regression([step["at"] / 1000 for step in steps], list(itertools.accumulate(tokens))).slope
            used = [after - before for before, after in zip(cpu_before, cpu_after)]
            idle = [1 - seconds / (ended - begun) / QUOTA_CORES for seconds in used]
            print(
                f"{others}: {speed:.0f} tokens/s, {(ended - begun) / len(steps):.1f} s a step,",
                f"{contributed_share(steps):.0%} contributed, idle",
                *(f"{it:.0%}" for it in idle),
                flush=True,
            )
            return speed, used[0] / max(training_after - training_before, 1e-3), max(idle)

    def medians(self, kinds, **job):
        """The medians of three runs, for the owner alone and then for each kind of other servers."""
        runs = []
        with ThreadPoolExecutor() as threads:
            for _ in range(3):
                # The owner alone runs at the same time, since the speed of a virtual machine drifts.
                alone = threads.submit(self.measure, "none", **job)
                pools = [self.measure(others, **job) for others in kinds]
                runs.append([alone.result(), *pools])
        return [[statistics.median(figure) for figure in zip(*of_kind)] for of_kind in zip(*runs)]

    def test_a_job_that_generation_limits(self):
        alone, invited, checked = self.medians(["invited", "checked"], layers=3, groups=8, differing_one_in=4)
        ideal = min(4, alone[1])
        print(f"of an ideal {ideal:.2f}: invited {invited[0] / alone[0]:.2f}, checked {checked[0] / alone[0]:.2f}; idle {invited[2]:.0%}")
        self.assertGreaterEqual(min(invited[0], checked[0]) / alone[0], 0.75 * ideal)
        self.assertLess(invited[2], 0.2)

    def test_a_job_that_one_trainer_would_limit(self):
        alone, invited = self.medians(["invited"], layers=2, groups=4, differing_one_in=1)
        print(f"invited {invited[0] / alone[0]:.2f}, against a single trainer's ceiling of {alone[1]:.2f}")
        self.assertGreater(invited[0] / alone[0], 2.57)


@acceptance
class SharedSteps(unittest.TestCase):
    def test_a_second_core_shortens_the_steps_of_smollm2(self):
        job = f"""name = 'sft'\nsteps = 1000\nmodel = {{ name = '{MODEL}', path = '{os.environ["STARLING_TEST_SMOLLM2"]}' }}
            transcripts = {{ train = 'rows.jsonl', batch_size = 16 }}\ntrainer.lora.rank = 8"""
        with Pool() as pool:
            owner = pool.server()
            pool.limit(owner, 1)
            pool.submit(job, chats(9))
            reach(owner, 3)
            alone_ms = statistics.mean(step["metrics"]["train_ms"] for step in steps_of(owner, 2))

            def measure(name):
                first = model_of(pool.leader())["version"] + 2
                version = until(lambda: [step for step in steps_of(owner, first) if contributed_share([step])], 600)[0]["version"]
                # In its first step a new contributor gets only one part, by which the leader measures it.
                reach(owner, version + 2)
                steps = steps_of(owner, version + 1)
                factor = alone_ms / statistics.mean(step["metrics"]["train_ms"] for step in steps)
                print(f"{name}: {steps[0]['metrics']['tokens']} tokens, {factor:.2f} times, {contributed_share(steps):.0%} contributed")
                return factor, contributed_share(steps)

            friend = pool.server()
            pool.limit(friend, 1)
            fast_link, _ = measure("loopback")
            # The friend may have measured a faster device, and taken over the leadership.
            contributor = owner if pool.leader() == friend else friend
            pool.limit(contributor, 0.25)
            _, slow_share = measure("a quarter of a core")
            contributor.kill()
            contributor.command_line += ["--upload", "20"]
            contributor.start()
            pool.limit(contributor, 1)
            slow_link, _ = measure("20 Mbit/s")
            self.assertTrue(fast_link >= 1.4 and slow_link >= 1.25 and 0.1 <= slow_share <= 0.3)

    def test_a_long_first_step_is_shared_and_has_the_lone_gradient_also_on_an_earlier_jobs_adapters(self):
        rows = [{"prompt": [{"role": "user", "content": f"{n}+27 " * 50}]} for n in range(100, 356)]
        keys = {"tasks": rows, "steps": 1, "groups_per_step": 256, "group_size": 2, "staleness_max": 0, "seed": 1}
        keys.update(sampling={"max_tokens": 2, "temperature": 2}, trainer={"lora": {"rank": 8}, "learning_rate": 1e-3})

        def first_steps(count):
            with Pool() as pool:
                servers = [pool.server() for _ in range(count)]
                for server in servers[: count if count > 1 else 0]:
                    pool.limit(server, 0.1)
                for name, model in [("first", "starling-byte"), ("second", "first@1")]:
                    job = starling.train(model=model, name=name, agent=answer_once, data=servers[0].data, **keys).wait()
                    yield servers[0].get(f"steps/{job.model}?from=1")["steps"][-1]

        for shared, lone in zip(list(first_steps(3)), list(first_steps(1))):
            norms = [step["metrics"]["grad_norm"] for step in (shared, lone)]
            print(f"{contributed_share([shared]):.0%} contributed in {shared['metrics']['train_ms']} ms, and the norms are {norms}")
            self.assertGreater(contributed_share([shared]), 1 / 3)
            self.assertAlmostEqual(norms[0] / norms[1], 1, delta=0.005)

    def test_every_gradient_is_whole_through_kills_and_stalls(self):
        # Each step trains all rows and hardly moves the weights, so all steps must have the gradient of the first.
        # Without momentum and clipping, the first moment in a step's optimizer state is its gradient.
        job = f"""name = 'faults'\nsteps = 10000\n{EMBEDDED}\ntranscripts = {{ train = 'rows.jsonl', batch_size = 128 }}
            optimizer_state_every = 1\ntrainer = {{ lora.rank = 8, learning_rate = 1e-12, betas = [0, 0.9], max_grad_norm = 1e9 }}"""
        with Pool() as pool:
            servers = [pool.server() for _ in range(5)]
            pool.submit(job, chats(6)[:128])
            until(lambda: len(model_of(servers[0]).get("voters", [])) >= 3)
            moments = {}
            restarted_at = dict.fromkeys(servers, 0)

            def computing_contributor():
                leader = pool.leader()
                with contextlib.suppress(FileNotFoundError):
                    files = [file for file in pool.root.glob("*/store/files/**/" + "?" * 64) if file.name not in moments]
                    for file in sorted(files, key=os.path.getmtime):
                        moments[file.name] = first_moments(file.read_bytes())
                # A server that has just started measures its trainer, which looks like work on a part.
                others = [server for server in servers if server != leader and time.monotonic() > restarted_at[server] + 5]
                before = {server: server.cpu_seconds("train") for server in others}
                last = steps_of(leader, model_of(leader)["version"])
                time.sleep(0.15)
                return next((it for it in before if last and trained_by(last[0], it) and it.cpu_seconds("train") > before[it] + 0.02), None)

            def lost_contributors():
                return sum(log.read_text().count("a contributor is left out") for log in pool.root.glob("*.log"))

            # A fault may just miss its server's parts, so only those count that the leader has noticed.
            fault = 0
            while fault < FAULTS or lost_contributors() < FAULTS - FAULTS // 11:
                fault += 1
                self.assertLess(fault, 200, "the leaders' logs name too few lost contributors")
                contributor = until(computing_contributor, 600)
                if fault % 11 and fault % 5 == 0:
                    contributor.process.send_signal(signal.SIGSTOP)
                    time.sleep(6)
                    contributor.process.send_signal(signal.SIGCONT)
                else:
                    victim = contributor if fault % 11 else pool.leader()
                    victim.kill()
                    victim.start()
                    restarted_at[victim] = time.monotonic()
            until(computing_contributor, 600)
            first, *steps = steps_of(pool.leader())
            self.assertEqual(contributed_share([first]), 0)
            errors = [abs(step["metrics"][name] / first["metrics"][name] - 1) for step in steps for name in ("grad_norm", "loss")]
            lone, *gradients = filter(None, moments.values())
            errors += [math.dist(gradient, lone) / math.hypot(*lone) for gradient in gradients]
            print(f"{lost_contributors()} contributors and {fault // 11} leaders were lost, and {len(gradients)} gradients were compared")
            # A leader that is killed may not have saved its last state.
            self.assertGreaterEqual(len(gradients), len(steps) - 2 * (fault // 11))
            failed = sum(any(share["no_part"] == "failed" for share in step["metrics"]["servers"].values()) for step in steps)
            print(f"{len(steps)} steps, {failed} with failures, {contributed_share(steps):.0%} contributed, error {max(errors):.1e}")
            self.assertLess(max(errors), 0.005)
            self.assertEqual({step["metrics"]["trained_tokens"] for step in steps}, {first["metrics"]["trained_tokens"]})
            self.assertFalse(any("the step failed" in log.read_text() for log in pool.root.glob("*.log")))

    def test_a_server_on_vllm_and_pytorch_checks_a_volunteers_tokens_under_a_grammar(self):
        schema = {"type": "object", "properties": {"move": {"enum": ["left", "right", "up"]}}, "required": ["move"]}
        response_format = {"type": "json_schema", "json_schema": {"name": "move", "schema": {**schema, "additionalProperties": False}}}
        rows = [
            {**task, "request": {"response_format": response_format, "messages": [{"role": "user", "content": task["id"] * 50}]}}
            for task in tasks(1)
        ]
        job = f"""name = 'mixed'\nsteps = 10000\ngroups_per_step = 16\ngroup_size = 2\nstrangers = 'checked'
            sampling.max_tokens = 32\ntrainer.lora.rank = 8\n{EMBEDDED}\n{TASKS}"""
        with Pool() as pool:
            owner = pool.server()
            pool.submit(job, rows)
            engine_python = os.environ["STARLING_TEST_PYTHON_ENGINE"]
            friend = pool.server("--engine", "vllm", "--engine-python", engine_python, "--engine-dtype", "f32")
            volunteer = pool.server(invited=False)
            until(lambda: friend.get("status")["serving"], 600)
            pool.limit(owner, 0.2)
            pool.client(AGENT, 32)

            def of_volunteer(step, kind):
                return step["metrics"]["volunteers"].get(volunteer.id, {}).get(kind, 0)

            def shared_steps():
                # The volunteer has more tokens than the owner trained, so PyTorch has checked some of them.
                return [step for step in steps_of(owner) if 0 < trained_by(step, owner) < of_volunteer(step, "trained")]

            until(lambda: len(shared_steps()) >= 3, 600)
            print(pool.leader().status_text())
            self.assertEqual(sum(of_volunteer(step, "refused") for step in steps_of(owner)), 0)
            self.assertLess(max(step["metrics"]["mismatch_kl"] for step in shared_steps()), 0.05)

    def test_the_demos_job_learns_as_much_with_contributors(self):
        def gain(servers, steps, groups, rank):
            job = (REPOSITORY / "examples/demo.toml").read_text().replace("../tasks", str(REPOSITORY / "tasks"))
            job = job.replace('"starling-byte"', f'"{MODEL}"\nfrom = "embedded"')
            job = job.replace("steps = 70", f"steps = {steps}").replace("= 48", f"= {groups}")
            job = job.replace("learning_rate = 2e-4", f"learning_rate = 1e-3\nlora.rank = {rank}").replace(
                "samples = 256", "samples = 1024"
            )
            with Pool() as pool:
                invited = [pool.server() for _ in range(servers)]
                if servers > 1:
                    # Steps are shared only if training is the bottleneck, so the trainers are slow and a volunteer samples.
                    pool.server(invited=False)
                    job = f"strangers = 'checked'\n{job}"
                    for server in invited:
                        pool.limit(server, 0.15)
                pool.client("starling demo-agent --worker", 64)
                pool.submit(job)
                ended = until(lambda: [job for job in model_of(pool.nodes[0])["jobs"] if job["end"]], 3600)[0]
                before, after = (statistics.mean(score["mean"] for score in it["scores"].values()) for it in ended["evaluations"])
                share = contributed_share(steps_of(pool.nodes[0]))
                print(f"{servers} servers, rank {rank}, {steps} x {groups} groups: {before:.3f} to {after:.3f}, {share:.0%} contributed")
                return after - before, share

        shared, share = gain(3, 40, 48, 16)
        alone, _ = gain(1, 40, 48, 16)
        gain(1, 10, 192, 4)
        self.assertTrue(alone > 0.1 and shared >= 0.8 * alone and share >= 1 / 3)


if __name__ == "__main__":
    unittest.main()
