"""A job's own loss and advantages, on the embedded model. `starling` must be in PATH, and `Pasted` needs PyTorch."""

import array
import functools
import itertools
import json
import math
import subprocess
import sys
import unittest

from harness import REPOSITORY, Node, needs, quick, starling, until
from scores import trained
from small_jobs import NODE, ROWS, SMALL, Case, command, correct
from starling._formulas import lines_of

sys.path.append(str(REPOSITORY / "examples/python"))

from own_loss import maxrl, sapo  # noqa: E402


def first_of_group(completions, **_):
    return [float(number == 0) for number in range(len(completions))]


class Tracing(Case):
    def test_variables_name_the_lines_and_brackets_keep_the_meaning(self):
        def loss(logp, advantage, scale=2):
            advantage = -((advantage - (1 - logp)) ** -scale)
            loss = (-logp) ** 2 / (advantage * 3)
            return sum(twice * twice for twice in [loss + 1])

        expected = {"advantage_": "-(advantage - (1 - logp)) ** (-3)", "loss_": "(-logp) ** 2 / (advantage_ * 3)"}
        expected.update(_part2="loss_ + 1", loss="0 + _part2 * _part2")
        self.assertEqual(lines_of("loss", functools.partial(loss, scale=3)), expected)

    def test_what_no_formula_can_say_is_refused_with_its_line_and_what_to_write(self):
        def branching(logp, advantage):
            if advantage > 0:
                return logp

        def endless(logp):
            while True:
                logp = logp + 1

        for loss, message in [
            (branching, r"formulas.py, line \d+, `if advantage > 0:`: .* write torch.where\(condition, a, b\)"),
            (lambda logp: max(logp, 0), "a.maximum"),
            (lambda logp: math.exp(logp), r"write x.exp\(\)"),
            (lambda logp: logp.mean(), r"cannot look at the whole batch: write x.mean\(-1\)"),
            (lambda entropy: entropy.quantile(0.8), "`quantile`: a formula cannot look at the whole batch"),
            (lambda logp: logp[logp > 0], "cannot select values"),
            (lambda logp: logp.cumsum(-1), "no operation `cumsum`"),
            (lambda logp: logp * [1, 2], r"expected a single number .* got \[1, 2\]"),
            (lambda logp: logp * temperature, "NameError: name 'temperature'"),  # noqa: F821
            (lambda logprobs: logprobs, "expected parameters among logp, .* got `logprobs`"),
            (lambda logp: (logp, {}), "return the loss of each token, .* got tuple"),
            (endless, "at most 256 distinct operations"),
            ("sapo", "expected a function"),
            (lambda logp: logp.detach(), "no gradient"),
            ({"loss": "lgop"}, "formula.loss.* got `lgop` at column 1"),
            ({"a": "loss", "loss": "a * logp"}, "the cycle a -> loss -> a"),
            ({"loss": "(" * 10_000}, "at most 64 levels of nesting"),
            ({"loss": [1]}, "expected an expression in quotes, or a number"),
        ]:
            with self.subTest(message):
                self.assertRaisesRegex(starling.Error, message, self.train, tasks=ROWS, reward=correct, loss=loss)
        with self.assertRaisesRegex(starling.Error, "either this argument or `algorithm.objective`"):
            self.train(tasks=ROWS, reward=correct, loss=sapo, algorithm={"objective": "ratio"})


class Training(Case):
    def test_sapo_and_maxrl_raise_the_held_out_reward_and_are_reported(self):
        # Correct sums improve too slowly for a quick test.
        def odd(completions, **_):
            return [float(completion[0]["content"].endswith(tuple("13579"))) for completion in completions]

        keys = {"steps": 15, "groups_per_step": 8, "group_size": 8, "staleness_max": 0, "trainer": {"learning_rate": 5e-4}}
        job = self.train(tasks=ROWS[::3] + ROWS[1::3], heldout=ROWS[2::3], reward=odd, loss=sapo, advantage=maxrl, **keys)
        steps = list(job)
        before, after = job.evaluations
        print(f"held-out reward {before.reward:.2f} -> {after.reward:.2f}")
        self.assertGreater(after.reward, before.reward + 0.1)
        self.assertNotIn("trial", self.told.getvalue())
        for step in steps:
            self.assertAlmostEqual(step.metrics["advantage_formula/success_rate"], step.reward, places=5)
        self.assertAlmostEqual(steps[0].metrics["loss_formula/ratio"], 1, places=3)

        command("job", "report", job.id, "--out", self.out)
        page = (self.out / "index.html").read_text()
        for part in ["tau = where(advantage &gt; 0, 1, 1.05)", "success_rate = mean(reward)\nadvantage = ", "loss_formula/gate"]:
            self.assertIn(part, page)
        self.assertIn("| own formula | loss: ", (job.export(self.out / "export") / "README.md").read_text())

    def test_episodes_show_their_rewards_and_the_advantages_of_their_sets_formula(self):
        own = starling.TaskSet("own", ROWS, advantage={"formula": {"bonus": 5, "advantage": "bonus * reward"}})
        job = self.train(tasks=[own, starling.TaskSet("usual", ROWS)], reward=first_of_group, advantage=maxrl, group_size=4).wait()
        found = {(rollout["task"]["set"], rollout["reward"], round(advantage, 3)) for rollout, advantage in trained(job)}
        self.assertEqual(found, {("own", 1, 5), ("own", 0, 0), ("usual", 1, 3), ("usual", 0, -1)})

    def test_equal_rewards_train_under_a_length_penalty_also_with_dynamic_sampling(self):
        def agent(episode):
            for _ in range(1 + episode.seed % 4):
                episode.chat(ROWS[0]["prompt"], max_tokens=1)
            return 1

        def shorter(reward, length):
            score = reward - 0.1 * length
            return score - score.mean()

        job = self.train(tasks=ROWS, agent=agent, advantage=shorter, algorithm="dapo", group_size=8)
        (step,) = job
        self.assertEqual((step.reward, step.metrics["episodes/tasks"], step.metrics["train/groups_uninformative"]), (1, 16, 0))
        self.assertGreater(step.metrics["train/grad_norm"], 0)
        rest = {(json.dumps(it["group"]), round(advantage + 0.1 * len(it["turns"]), 5)) for it, advantage in trained(job)}
        self.assertEqual(len(rest), 2, "within a group, only the length makes a difference")

    def test_a_formula_that_fails_ends_its_job_and_commits_no_weights(self):
        for keys, cause in [
            ({"loss": {"weight": "log(advantage)", "loss": "-weight * logp"}}, r"`weight` of the loss formula computes log\(-0.707\)"),
            ({"loss": lambda logp, advantage: (advantage.sqrt() * logp).mean(-1)}, "for a token with advantage = -0.707, logp = -"),
            ({"advantage": lambda reward: 1 / reward}, "computes 1 / 0, which is inf, for an episode with reward = 0"),
            ({"advantage": lambda metric: metric("speed")}, r'reads metric\("speed"\), which an episode did not report'),
        ]:
            with self.subTest(cause):
                job = self.train(tasks=ROWS, reward=first_of_group, **keys)
                self.assertRaisesRegex(starling.Error, f"has failed, because .*{cause}", job.wait)
                self.assertEqual(job._records_from(), [])
        self.assert_told(r"in a trial, line `weight` .* would end the job")
        (step,) = self.train(tasks=ROWS, reward=first_of_group, advantage=lambda metric: metric("first_of_group") - metric("speed", 0.25))
        self.assertEqual(step.number, 1)

    def test_a_checked_volunteers_tokens_have_a_gradient(self):
        owner = Node(self, self.out / "owner", "node", "run", "--trust-strangers", "--election-timeout", "1s")
        Node(self, self.out / "volunteer", "join", owner.command("ticket", "--strangers")["ticket"])

        def agent(episode):
            episode.chat(ROWS[0]["prompt"], max_tokens=2)
            # In a trial the volunteer gets the episodes whose seed is a multiple of four, and only these have an advantage.
            return episode.seed % 4 == 0

        keys = {"steps": 500, "group_size": 8, "staleness_max": 0, "strangers": "checked", "data": owner.data, "node_options": []}
        loss = {"loss": "-advantage * exp(logp - old_logp) * exp(logp - sampler_logp)"}
        job = self.train(tasks=ROWS, agent=agent, loss=loss, advantage=lambda reward: reward, trainer={"learning_rate": 1e-6}, **keys)
        until(lambda: owner.request(f"/starling/v1/models/{job.model}").get("volunteers"))
        for step in job:
            metrics = job._records_from()[step.number - 1].summary["metrics"]
            checked = sum(tokens["trained"] for tokens in metrics["volunteers"].values())
            if 0 < checked == 2 * round(16 * step.reward):
                break
        else:
            self.fail("in no step were all advantages the volunteer's")
        job.stop()
        self.assertGreater(metrics["grad_norm"], 0)

    def test_a_study_varies_a_function_and_a_line(self):
        sets = {"tasks": ROWS[:40], "heldout": ROWS[40:80], "test": ROWS[80:]}
        keys = {"model": "starling-byte", "reward": first_of_group, "budget": 200, "evaluate": {"samples": 4}, **sets, **NODE, **SMALL}
        study = starling.study(self.out, loss=sapo, **keys)
        other = study.trial({"loss": lambda logp, advantage: -advantage * logp, "advantage": maxrl}, "REINFORCE")
        self.assertEqual((other.status, other.changes["loss"]), ("finished", {"loss": "-advantage * logp"}))
        self.assertEqual([key for key in other.metrics if "formula" in key], ["advantage_formula/success_rate"])
        line = study.trial({"loss.tau": "2 + 0 * advantage"}, "a sharper gate")
        self.assertEqual(line.metrics["loss_formula/tau"], 2)
        self.assertEqual(starling.study(self.out, loss=sapo, **keys).results(), study.results())
        with self.assertRaisesRegex(starling.Error, "^loss: expected what"):
            starling.study(self.out, loss=functools.partial(sapo, tau_positive=2), **keys)


@quick
class Failover(Case):
    SCRIPT = """if True:
        import json, sys, time, starling
        from own_loss import maxrl, sapo
        print(starling.train(**json.load(sys.stdin), agent=print, loss=sapo, advantage=maxrl).id, flush=True)
        time.sleep(600)
    """

    def test_the_next_leader_trains_the_same_batch_to_the_same_weights_without_the_script(self):
        quick = ["--election-timeout", "1s", "--device", "cpu"]
        servers = [Node(self, self.out / "server-0", "node", "run", *quick)]
        ticket = servers[0].command("ticket")["ticket"]
        servers += [Node(self, self.out / f"server-{number}", "join", ticket, "--role", "server", *quick) for number in (1, 2)]
        client = Node(self, self.out / "client", "join", ticket, "--role", "client")

        def train(model, kills):
            keys = {**SMALL, "model": {"name": model, "from": "embedded"}, "tasks": ROWS, "group_size": 4, "data": str(servers[0].data)}
            code = f"import sys; sys.path = {sys.path!r}\n{self.SCRIPT}"
            with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as script:
                with script.stdin:
                    json.dump({**keys, "trainer": {"learning_rate": 1e-3}}, script.stdin)
                job = script.stdout.readline().strip()
                script.kill()

            def views():
                return [server.request(f"/starling/v1/models/{model}?at_leader=false") for server in servers]

            until(lambda: len(servers[0].request(f"/starling/v1/models/{model}")["voters"]) == 3)
            numbers = itertools.count(1)

            def agent(episode):
                # The episodes' own seeds differ from job to job.
                number = next(numbers)
                episode.chat(episode.task["prompt"], seed=number, temperature=2)
                if number == 8 and kills:
                    leaders = until(lambda: [server for server, view in zip(servers, views()) if view["is_leader"]])
                    leaders[0].process.kill()
                return number % 3

            starling.attach(job, agent=agent, concurrency=1, change_functions=True, data=client.data).wait()

        def weights(model):
            out = self.out / model
            alive = next(server for server in servers if server.process.poll() is None)
            until(lambda: alive.request(f"/starling/v1/models/{model}?at_leader=false")["version"] == 1)
            alive.command("checkpoint", "export", model, "--out", str(out))
            file = (out / "model.safetensors").read_bytes()
            return array.array("f", file[8 + int.from_bytes(file[:8], "little") :])

        train("undisturbed", kills=False)
        undisturbed = weights("undisturbed")
        train("disturbed", kills=True)
        disturbed = weights("disturbed")
        self.assertEqual(sum(server.process.poll() is not None for server in servers), 1)
        # Two jobs add their episodes' gradients in different orders, which rounds differently.
        # AdamW's first update moves each weight by about the learning rate.
        error = math.dist(disturbed, undisturbed) / (1e-3 * math.sqrt(len(disturbed)))
        print(f"the weights differ by {error:.1e} of the update")
        self.assertLess(error, 0.01)


@needs("engines")
class Pasted(unittest.TestCase):
    def test_pytorch_code_gives_the_formulas_whose_gradients_are_proven(self):
        import objectives
        import torch

        goldens = json.loads((REPOSITORY / "tests/goldens/formulas.json").read_text())
        for name, case in goldens["losses"].items():
            with torch.no_grad():
                self.assertEqual(lines_of("loss", getattr(objectives, name)), case["formula"])
        self.assertEqual(lines_of("loss", sapo), goldens["losses"]["sapo"]["formula"])
        self.assertEqual(lines_of("advantage", maxrl), goldens["maxrl"]["formula"])
        with self.assertRaisesRegex(starling.Error, r"formulas.py, line .*`topk`: a formula cannot look at the whole batch"):
            lines_of("loss", lambda logp: torch.topk(logp, 3))

    def test_numpy_keeps_its_own_standard_deviation(self):
        import numpy

        lines = lines_of("advantage", lambda reward: numpy.where(reward > 0, numpy.exp(reward), 0) / numpy.std(reward))
        population = "(std(reward) * sqrt((_part0 - 1) / (_part0 - 0)))"
        self.assertEqual(lines, {"_part0": "sum(1)", "advantage": f"where(reward > 0, exp(reward), 0) / {population}"})


if __name__ == "__main__":
    unittest.main()
