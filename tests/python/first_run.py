"""What a first script is told, what its requests have, what its job remembers, and its displays. `starling` must be in PATH."""

import asyncio
import contextlib
import fcntl
import html.parser
import json
import os
import pty
import re
import struct
import subprocess
import sys
import termios
import threading
import time
import types
import unittest
from unittest import mock

from harness import REPOSITORY, starling
from scores import trained
from scripted_tools import QUESTION, TEMPLATE, call, steered, write_model
from small_jobs import EMBEDDED, HUB, NODE, ROWS, Case, chats, correct
from starling import _completions, _hardware, _job_file, _node, _notebook, _terminal, _training, _view
from starling._solver import Example

# As Qwen3's template does, it ends the prompt with an empty reasoning block if reasoning is off.
REASONING = TEMPLATE.replace(
    "assistant\n{% endif %}", "assistant\n{% if enable_thinking is false %}<think>\n\n</think>\n\n{% endif %}{{ mood }}{% endif %}"
)
OFF = {"enable_thinking": False}
TASKS = [{"prompt": QUESTION}]


def constant(completions, **row):
    return [1.0] * len(completions)


def look(place: str) -> str:
    """Looks.

    Args:
        place: Where.
    """
    return "Nothing."


class Room:
    def reset(self, **row):
        pass

    def get_reward(self):
        return 1.0


class Game:
    def reset(self, *, seed, options):
        return "Go.", {}

    def step(self, action):
        return "", 1.0, True, False, {}


def agent(episode):
    return len(episode.chat(QUESTION))


LOOPS = {
    "reward": {"reward": constant},
    "tools": {"reward": constant, "tools": [look]},
    "factory": {"environment_factory": Room},
    "environment": {"environment": Game},
    "agent": {"agent": agent},
}


@contextlib.contextmanager
def recorded_requests():
    """The bodies of all requests for completions."""

    def request(connection, path, body, *rest):
        if path.endswith("completions"):
            bodies.append(json.loads(body))
        return real(connection, path, body, *rest)

    bodies, real = [], _node._Connection.request
    with mock.patch.object(_node._Connection, "request", request):
        yield bodies


def previewed(**keys):
    (spans,) = starling.preview(**NODE, **keys).sets[0]["first_rows"][0]["sequences"]
    return "".join(span["text"] for span in spans), [token for span in spans for token in span["tokens"]]


class Requests(Case):
    def test_every_loop_its_evaluations_and_its_preview_have_the_fields(self):
        model = write_model(self.out, ["<think>", "</think>"], REASONING)
        keys = {"chat_template_kwargs": OFF, "min_p": 0.1, "repetition_penalty": 2, "generation_kwargs": {"stop": ["x"], "min_p": 0.2}}
        for name, loop in LOOPS.items():
            with self.subTest(name), recorded_requests() as bodies:
                job = self.train(model=model, tasks=TASKS, heldout=TASKS, evaluate={"at_end": True, "samples": 1}, **loop, **keys).wait()
                sent = {
                    json.dumps([body[key] for key in ("chat_template_kwargs", "min_p", "repetition_penalty", "stop")]) for body in bodies
                }
                self.assertEqual((sent, len(job.evaluations)), ({json.dumps([OFF, 0.2, 2, ["x"]])}, 1))
                text, tokens = previewed(model=model, tasks=TASKS, **loop, **keys)
                self.assertTrue(text.endswith("assistant\n<think>\n\n</think>\n\n"), text)
                self.assertEqual(trained(job)[0][0]["timelines"][0]["tokens"][: len(tokens)], tokens)

    def test_a_row_has_variables_of_its_own_and_a_warm_start_those_of_its_job(self):
        model, variables = write_model(self.out, ["<think>", "</think>"], REASONING), {**OFF, "mood": "calm"}
        rows = [{"prompt": QUESTION, "chat_template_kwargs": {"mood": "glad", "enable_thinking": None}}]
        text, tokens = previewed(model=model, tasks=rows, reward=constant, chat_template_kwargs=variables)
        self.assertTrue(text.endswith("</think>\n\nglad"), text)
        job = self.train(model=model, tasks=rows, reward=constant, chat_template_kwargs=variables).wait()
        self.assertEqual(trained(job)[0][0]["timelines"][0]["tokens"][: len(tokens)], tokens)
        text, _ = previewed(model=model, transcripts=chats(ROWS), tasks=rows, reward=constant, chat_template_kwargs=OFF)
        self.assertIn("<think>\n\n</think>\n\n", text)

    def test_an_unread_variable_and_reasoning_within_the_default_limit_are_named_once_before_the_download(self):
        files = {file.name: file.read_bytes() for file in write_model(self.out, ["<think>", "</think>"], REASONING).iterdir()}
        keys = {"model": self.publish(**files), "tasks": TASKS, "reward": constant, "sampling": {}}
        HUB.faults["model.safetensors"] = [404]
        with self.assertRaises(starling.Error):
            self.train(**keys, chat_template_kwargs={"enable_thinkin": False})
        self.assert_told('(?s)the job fits.*does not read "enable_thinkin".*reasons before it answers.* 256 tokens')
        for more in ({"chat_template_kwargs": OFF}, {"generation_kwargs": {"reasoning_effort": "none"}}, {"sampling": {"max_tokens": 999}}):
            self.train(**{**keys, **more}).stop()
        self.train(**keys).stop()
        self.assertEqual([self.told.getvalue().count(part) for part in ("reasons before", "does not read")], [2, 1])

    def test_fields_that_no_request_could_have_are_refused_at_once(self):
        for keys, error, message in [
            ({"generation_kwargs": {"colour": 1}}, starling.Error, "generation_kwargs.*colour"),
            ({"min_p": 7}, starling.Error, "min_p"),
            ({"chat_template_kwargs": {"messages": []}}, starling.Error, "chat_template_kwargs.messages"),
            ({"chat_template_kwargs": {"text": "x" * 70_000}}, starling.Error, "at most 65536 bytes"),
            ({"chat_template_kwargs": "off"}, TypeError, "chat_template_kwargs: expected a dict"),
            ({"generation_kwargs": {"max_new_tokens": 5}}, ValueError, "use sampling="),
        ]:
            with self.subTest(message), self.assertRaisesRegex(error, message):
                self.train(tasks=ROWS, reward=correct, **keys)
        job = self.train(tasks=[{"prompt": "1+1"}], reward=constant, generation_kwargs={"response_format": {"type": "json_object"}})
        with self.assertRaisesRegex(starling.EpisodeError, "response_format.*got a text"):
            job.wait()
        job.stop()

    def test_a_whole_step_is_sampled_at_once_and_tools_keep_their_limit(self):
        async def wait(place: str) -> str:
            """Waits.

            Args:
                place: Where.
            """
            running.append(None)
            most.append(len(running))
            await asyncio.sleep(0.3)
            return str(running.pop())

        def post(*arguments, **fields):
            if len(fields["messages"]) == 1:
                together.wait(60)
            return real(*arguments, **fields)

        model = write_model(self.out, [call("wait", place="here"), "Done."])
        keys = {"model": model, "tasks": TASKS, "tools": [wait], "reward": constant, "groups_per_step": 6, "group_size": 8}
        running, most, together = [], [], threading.Barrier(48)
        with steered():
            real = _completions._post
            with mock.patch.object(_completions, "_post", post):
                self.train(**keys, staleness_max=0).wait()
        self.assertEqual(len(most), 48)
        self.assertLessEqual(max(most), 32)

    def test_an_explicit_concurrency_limits_the_completions(self):
        def post(*arguments, **fields):
            running.append(None)
            most.append(len(running))
            time.sleep(0.02)
            try:
                return real(*arguments, **fields)
            finally:
                running.pop()

        running, most, real = [], [], _completions._post
        with mock.patch.object(_completions, "_post", post):
            self.train(tasks=ROWS, reward=correct, groups_per_step=5, group_size=8, concurrency=3).wait()
        self.assertEqual(max(most), 3)


class Attaching(Case):
    def test_values_come_back_after_a_restart_and_missing_functions_are_named(self):
        def other(completions, **row):
            return [10.0] * len(completions)

        node = {**NODE, "data": self.out / "node"}
        model = write_model(self.out / "model", [call("look", place=place) for place in "abc"], REASONING)
        schema = {"type": "json_schema", "json_schema": {"name": "n", "schema": {"const": None}}}
        values = {"reward_weights": [2, 0.5], "max_tool_calling_iterations": 1, "chat_template_kwargs": {**OFF, "mood": None}, "min_p": 0.1}
        job = self.train(model=model, tasks=TASKS, tools=[look], reward=[constant, other], **values, **node)
        job._node.restart()

        starling.attach(job)
        with self.assertRaisesRegex(starling.Error, r"reward=\[constant, other\], tools=\[look\], got reward=\[constant, other\]"):
            starling.attach(job, reward=[constant, other])
        self.assertNotIn("WARNING", self.told.getvalue())
        changes = {"generation_kwargs": {"response_format": schema}, "chat_template_kwargs": None}
        with self.assertRaisesRegex(starling.Error, r"reward_weights: .* got the job's \[2.0, 0.5\]; pass new ones"):
            starling.attach(job, reward=constant, change_functions=True)
        starling.attach(job, reward=constant, reward_weights=[1], change_functions=True, **changes)
        self.assert_told("started with chat_template_kwargs={'enable_thinking': False, 'mood': None}, and goes on with None")

        with steered(), recorded_requests() as bodies:
            (step,) = starling.attach(job, reward=[other, constant], tools=[look])
        self.assertEqual((step.reward, step.metrics["metrics/tools/calls"], step.ends), (7, 1, {"max_turns": 4}))
        self.assertEqual(
            {(json.dumps(body["chat_template_kwargs"]), body["min_p"]) for body in bodies},
            {(json.dumps(values["chat_template_kwargs"]), 0.1)},
        )


class Hardware(Case):
    def beside_card(self, cuda):
        """Nodes and commands then find one card, whose driver supports this version of CUDA."""
        self.out.mkdir()
        flags = [f"-DVERSION={cuda}", "-DGPUS=1", "-DINIT=0", "-DRETAIN=0", "-Wl,-soname,libcuda.so.1", "-o", self.out / "libcuda.so.1"]
        subprocess.run(["cc", "-shared", "-fPIC", *flags, REPOSITORY / "node/external/src/cuda/stub.c"], check=True)
        (self.out / "libcuda.so").symlink_to("libcuda.so.1")
        return mock.patch.dict(os.environ, LD_LIBRARY_PATH=str(self.out), VK_DRIVER_FILES=str(self.out / "none"))

    def test_an_unused_card_is_named_with_the_call_and_the_job_trains(self):
        with self.beside_card(13000):
            job = self.train(tasks=ROWS, reward=correct, data=self.out / "node", node_options=["--no-port-mapping"]).wait()
            self.assert_told(r"(?s)computes on .* with the built-in engine\n.* dashboard\n.*WARNING: this machine's Stub 0 is NOT USED")
            self.assert_told(r"(?s)starling.install_engines\(data='[^']*node'\).*the job fits.*step 1/1, reward")
            self.assertIn("Stub 0", job._node.insist("/starling/v1/status")["gpu_unused"])
            self.train(tasks=ROWS, reward=correct, data=self.out / "chosen").stop()
        self.assertEqual(self.told.getvalue().count("NOT USED"), 1, "--device cpu is the user's choice")

    def test_an_old_driver_is_named_before_any_download(self):
        with self.beside_card(12040):
            with self.assertRaisesRegex(starling.Error, "nothing is installed.*CUDA 12.4.*container.*--engine-python"):
                starling.install_engines(data=self.out / "node")
            self.assertEqual(list((self.out / "node/engine").iterdir()), [])
            self.train(tasks=ROWS, reward=correct, data=self.out / "node", node_options=["--no-port-mapping"]).stop()
        self.assert_told("NOT USED.*\nvLLM cannot use it: NVIDIA's driver is too old")

    def test_a_job_that_is_too_large_gets_arguments_that_fit_before_the_download(self):
        # Full fine-tuning takes more than 16 bytes for each parameter, and a layer has 16.8 million of them.
        layers = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 16 // 16_800_000 + 1
        shape = {"hidden_size": 1024, "intermediate_size": 4096, "num_attention_heads": 8, "num_key_value_heads": 8, "head_dim": 128}
        config = {**json.loads(EMBEDDED["config.json"]), **shape, "num_hidden_layers": layers}
        keys = {"model": self.publish(**{"config.json": json.dumps(config).encode()}), "tasks": ROWS, "reward": correct}
        keys.update(data=self.out, node_options=[*NODE["node_options"], "--cache-memory=64MiB"])
        HUB.faults["model.safetensors"] = [404, 404]
        with self.assertRaises(starling.Error):
            self.train(**keys, trainer={"learning_rate": 1e-5})
        self.assert_told("WARNING: the job does NOT FIT this machine: training takes")
        pasted = re.search(r"\n    (trainer=.*lora.*)\n", self.told.getvalue())[1]
        self.assertEqual(pasted, "trainer={'learning_rate': 1e-05, 'lora': {'rank': 16}}")
        with self.assertRaises(starling.Error):
            self.train(**keys, **eval(f"dict({pasted})"))
        self.assert_told("the job fits into this machine's memory")
        self.assert_no_weights_moved()

    def test_a_job_that_no_server_can_start_says_so_and_is_replaced(self):
        def stop_once_told():
            deadline = time.monotonic() + 60
            while self.told.getvalue().count("step 0/1; waits for a larger server") < 2 and time.monotonic() < deadline:
                time.sleep(0.1)
            jobs.append(self.train(**keys, transcripts=chats(ROWS[:2])))

        keys = {"tasks": ROWS, "reward": correct, "data": self.out, "node_options": [*NODE["node_options"], "--cache-memory=65536GiB"]}
        jobs = [self.train(**keys)]
        self.assert_told("NOT FIT this machine: training takes 65536.0 GiB.*\nIt waits for a larger server")
        thread = threading.Thread(target=stop_once_told)
        with mock.patch.object(_view, "_REPEAT_AFTER_S", 1), mock.patch.object(_view, "_NEWS_AFTER_S", 0):
            thread.start()
            self.assertEqual(list(jobs[0]), [])
            thread.join()
        self.assert_told(r"(?s)(step 0/1; waits for a larger server: training takes.*){2}replaces job " + jobs[0].id[:8])
        jobs.append(self.train(**keys))
        self.assertEqual([job._entry()["end"] for job in (jobs[1].warm_start, *jobs[1:])], ["stopped", "stopped", None])

    def test_a_pasted_quantization_replaces_the_job_of_the_unquantized_model(self):
        fix = {"keys": {"model": {"quantize": "int4"}}, "node_options": []}
        for model in ("org/large", {"name": "mine", "path": "org/large"}):
            pasted = _job_file.model_table(eval(f"dict({_hardware._as_arguments(fix, {'model': model})})")["model"])
            job = {"job": "a1", "model": _job_file.model_table(model)["name"], "end": None, "submitted": 1, "script": {"functions": {}}}
            job["submissions"] = ["a1"]
            for shortage, calls in [({"problem": "too large"}, [mock.call("job", "stop", "a1")]), (None, [])]:
                node = mock.Mock(data=self.out, **{"insist.return_value": {"jobs": [{**job, "shortage": shortage}]}})
                _training._make_way(node, pasted)
                self.assertEqual(node.command.mock_calls, calls)


SCRIPT = """
import logging, sys
from small_jobs import NODE, ROWS, correct
from harness import starling
logging.basicConfig(format="%(message)s")
small = {"steps": 3, "groups_per_step": 2, "sampling": {"max_tokens": 5}}
job = starling.train(model="starling-byte", name="a\\x1b[2Jb", tasks=ROWS, reward=correct, **small, **NODE)
for step in job:
    print("mine", step.number, end="", flush=True)
    __import__("time").sleep(1.2)
    print(" too")
    logging.warning("logged")
assert sys.stdout is sys.__stdout__ and logging.root.handlers[0].stream is sys.__stderr__
"""
ASKING = """
import sys, threading, time
sys.path.insert(0, "../../python")
from starling import _terminal, _view
original, bar = input, _terminal.Bar()
def update():
    while not bar._is_asking:
        time.sleep(0.01)
    bar.show(_view.View("second", 3))
    print("other")
    sys.__stdout__.write("ready\\n")
bar.show(_view.View("first", 3))
thread = threading.Thread(target=update)
thread.start()
assert input("Go on? ") == "yes"
thread.join()
bar.close(_view.View("last", 3))
assert input is original
"""


class Displays(Case):
    def test_a_pipe_gets_one_line_for_each_step(self):
        self.train(tasks=ROWS, heldout=ROWS, reward=correct, steps=4, name="sums", evaluate={"at_end": True, "samples": 2}).wait()
        self.assertEqual(re.findall(r"^starling: sums: step (\d)/4, reward", self.told.getvalue(), re.MULTILINE), list("1234"))
        self.assert_told(r"sums: held-out [\d.]+ after step 4\n")
        self.assertNotIn("\r", self.told.getvalue())

    def test_a_terminal_has_one_bar_below_all_other_output(self):
        own, terminal = pty.openpty()
        fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
        environment = {**os.environ, "TERM": "xterm", "PYTHONIOENCODING": "utf-8"}
        with subprocess.Popen(
            [sys.executable, "-c", SCRIPT], stdout=terminal, stderr=terminal, cwd=REPOSITORY / "tests/python", env=environment
        ) as script:
            os.close(terminal)
            written = b""
            with open(own, "rb", buffering=0) as output, contextlib.suppress(OSError):
                while chunk := output.read(4096):
                    written += chunk
        self.assertEqual((script.returncode, b"\x1b" in written), (0, False), written)
        screen = []
        for line in written.decode().split("\r\n"):
            shown = ""
            for part in line.split("\r"):
                self.assertTrue(len(part) < 80 or part.startswith("starling: "), part)
                shown = part + shown[len(part) :]
            screen += [shown.rstrip()] if shown.strip() and not shown.startswith("starling: ") else []
        self.assertEqual(screen[:-1], [line for step in (1, 2, 3) for line in (f"mine {step} too", "logged")])
        self.assertRegex(screen[-1], r"^a\?\[2Jb \|█{40}\| 3/3, reward [\d.]+$")

    def test_the_bar_stays_away_while_the_user_types(self):
        own, terminal = pty.openpty()
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
        with subprocess.Popen([sys.executable, "-u", "-c", ASKING], cwd=REPOSITORY / "tests/python", **streams) as script:
            os.close(terminal)
            written, is_answered = b"", False
            with open(own, "r+b", buffering=0) as user, contextlib.suppress(OSError):
                while chunk := user.read(4096):
                    written += chunk
                    if b"ready" in written and not is_answered:
                        is_answered = bool(user.write(b"yes\n"))
        self.assertEqual((script.returncode, b"second" in written), (0, False), written)
        self.assertRegex(written, rb"(?s)^\rfirst [^\r]*\r +\r.*Go on\? .*\rlast ")

    def test_a_replaced_standard_error_may_lack_fileno_and_encoding(self):
        own, terminal = pty.openpty()
        self.addCleanup(os.close, own)
        self.addCleanup(os.close, terminal)
        written = []
        copy = types.SimpleNamespace(write=written.append, flush=lambda: None, isatty=lambda: True)
        with mock.patch.dict(os.environ, TERM="xterm"), contextlib.redirect_stderr(copy):
            self.assertFalse(_terminal.is_free())
            copy.fileno = lambda: terminal
            self.assertTrue(_terminal.is_free())
            _terminal.Bar().close(_view.View("sums", 0))
        self.assertRegex("".join(written), r"^\rsums \|#+\| 0/0\n$")

    def test_the_bar_fits_every_width(self):
        view = _view.View("org/" + "模型" * 20, 1000, starling.Step(370, 370, -12.5, {}), seconds_left=4000)
        self.assertRegex(_terminal.bar_line(view, 79), r"\|█+ +\| 370/1000, reward -12.500, 1:06:40 left$")
        for view.wait in ("", "waits\nfor \x1b[2J" * 20):
            for columns in range(4, 200):
                line = _terminal.bar_line(view, columns)
                self.assertTrue(_terminal._width(line) <= columns and line.isprintable(), line)

    def test_a_notebook_gets_one_small_output_in_which_completions_are_text(self):
        def display(bundle, raw, display_id):
            shown.append(bundle)
            return types.SimpleNamespace(update=lambda bundle, raw: shown.__setitem__(-1, bundle))

        attack = "</pre><script>alert(1)</script><img src=x onerror=alert(1)>"
        shown, kernel = [], types.SimpleNamespace(kernel=object())
        ipython = types.SimpleNamespace(get_ipython=lambda: kernel, display=types.SimpleNamespace(display=display))
        with mock.patch.dict(sys.modules, IPython=ipython), steered():
            keys = {"tasks": TASKS, "heldout": TASKS, "evaluate": {"at_start": True, "samples": 1}, "steps": 2, "name": attack}
            self.train(model=write_model(self.out, [attack]), agent=agent, **keys).wait()
        (bundle,) = shown
        tags, texts, parser = set(), [], html.parser.HTMLParser()
        parser.handle_starttag, parser.handle_data = lambda tag, _: tags.add(tag), texts.append
        parser.feed(bundle["text/html"])
        self.assertTrue({"svg", "polyline", "table"} <= tags and not tags & {"script", "img"}, tags)
        self.assertTrue({attack, "Go."} <= set(texts) and "held-out reward" in "".join(texts), texts)
        self.assertNotIn("step 2/2", self.told.getvalue())

        curve = {step: 1e300 * (step % 7) for step in range(100_000)}
        view = _view.View("long", 100_000, curve=curve, examples=[Example("\ud800" * 10**6, "<" * 10**6, None)] * 4)
        self.assertLess(len(json.dumps(_notebook._bundle(view), ensure_ascii=False).encode()), 30_000)


if __name__ == "__main__":
    unittest.main()
