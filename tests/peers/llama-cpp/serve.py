#!/usr/bin/env python3
"""llama.cpp as the peer of `starling bench generate` and `size`: docs/reference/benchmarks.md.

    python3 serve.py MODEL.gguf THREADS [SLOTS]

It runs the `llama-server` on the PATH. Compile that for this CPU: prebuilt ones lack its BF16 and VNNI instructions.

Says `ready`, then answers each line {"prompts": [[ids]], "new": n, "cache": bool} of standard input, all prompts at once,
each continued by n tokens, with a line {"seconds", "prompt_seconds", "decode_seconds", "cpu_seconds", "tokens",
"peak_bytes"}: wall time from the first request to the last answer, llama.cpp's own times for prompt and new tokens (of the
slowest), and the server's CPU time and peak of resident memory. Ends with its input.
"""

import contextlib
import ctypes
import functools
import json
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

MODEL, THREADS = sys.argv[1:3]
SLOTS = int(sys.argv[3]) if len(sys.argv) > 3 else 16
# A slot: 512 tokens of a prompt and 64 new ones, and room.
SLOT_TOKENS = 640
# The id of a token that is whole text.
WORD = 1000
PR_SET_PDEATHSIG = 1
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def peak_bytes(pid: int) -> int:
    return next(int(line.split()[1]) << 10 for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("VmHWM:"))


def cpu_seconds(pid: int) -> float:
    return sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13])) / os.sysconf("SC_CLK_TCK")


@functools.cache
def start(slots: int, slot_tokens: int) -> tuple[int, str]:
    """The process id and the address of a server that has loaded the model. It is killed when this program is."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    flags = f"--port {port} --threads {THREADS} --parallel {slots} --ctx-size {slots * slot_tokens} --cache-ram 0"
    server = subprocess.Popen(
        ["llama-server", "--model", MODEL, "--log-verbosity", "1", *flags.split()],
        stdout=sys.stderr,
        preexec_fn=lambda: ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL),
    )
    while server.poll() is None:
        with contextlib.suppress(OSError), HTTP.open(f"http://127.0.0.1:{port}/health"):
            return server.pid, f"http://127.0.0.1:{port}"
        time.sleep(0.01)
    raise SystemExit(f"llama-server ended with {server.returncode}")


def complete(url: str, ask: dict[str, Any], ids: list[int]) -> dict[str, float]:
    body = {"prompt": ids, "n_predict": ask["new"], "temperature": 0, "ignore_eos": True, "cache_prompt": ask["cache"]}
    # The server fails a completion that is not valid UTF-8, which random prompts can get. Any token costs the same.
    body["logit_bias"] = [[WORD, 100]]
    with HTTP.open(f"{url}/completion", json.dumps(body).encode()) as response:
        timings = json.load(response)["timings"]
    assert timings["predicted_n"] == ask["new"], timings
    return timings


def main() -> None:
    usual, pool = start(SLOTS, SLOT_TOKENS), ThreadPoolExecutor(SLOTS)
    print("ready", flush=True)
    for line in sys.stdin:
        ask = json.loads(line)
        # A long prompt gets a server of its own: one KV cache for all slots would slow their attention.
        tokens = max(map(len, ask["prompts"])) + ask["new"]
        pid, url = usual if tokens < SLOT_TOKENS else start(1, tokens + 1)
        begun, cpu = time.monotonic(), cpu_seconds(pid)
        timings = list(pool.map(functools.partial(complete, url, ask), ask["prompts"]))
        measured = {
            "seconds": time.monotonic() - begun,
            "prompt_seconds": max(t["prompt_ms"] for t in timings) / 1000,
            "decode_seconds": max(t["predicted_ms"] for t in timings) / 1000,
            "cpu_seconds": cpu_seconds(pid) - cpu,
            "tokens": sum(t["predicted_n"] for t in timings),
            "peak_bytes": max(peak_bytes(pid), peak_bytes(usual[0])),
        }
        print(json.dumps(measured), flush=True)


main()
