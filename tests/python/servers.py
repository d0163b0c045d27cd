"""Other programs' servers, on a free port."""

import contextlib
import json
import os
import pathlib
import socket
import subprocess
import tempfile
import time
import urllib.request


def post(url, body=None):
    request = urllib.request.Request(url, body and json.dumps(body).encode(), {"Content-Type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=300) as response:
        return json.load(response)


@contextlib.contextmanager
def server(words, health, **variables):
    """Runs a program in whose words and variables `{port}` stands for a free port, and yields its address."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    environment = {**os.environ, **{name: str(value).format(port=port) for name, value in variables.items()}}
    with tempfile.NamedTemporaryFile() as log:
        process = subprocess.Popen([str(word).format(port=port) for word in words], env=environment, stdout=log, stderr=log)
        try:
            for _ in range(240):
                with contextlib.suppress(OSError):
                    post(f"http://127.0.0.1:{port}{health}")
                    break
                assert process.poll() is None, pathlib.Path(log.name).read_text()[-3000:]
                time.sleep(0.25)
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()
            process.wait()


def llama_program(name):
    """A program of the llama.cpp build whose library the tests use."""
    return pathlib.Path(os.environ["STARLING_TEST_LLAMA_CPP"]).with_name("bin") / name


def llama_server(*words):
    return server([llama_program("llama-server"), "--port", "{port}", "--offline", *words], "/health", GGML_DISABLE_VULKAN=1)


@contextlib.contextmanager
def llama_server_in_f32(model, *words):
    """Serves the weights that llama.cpp reads from `model`, and computes in f32 throughout.

    With 4-bit weights llama.cpp rounds activations to 8 bits, and its KV cache is f16 by default. That moves a tiny
    model's log-probabilities by up to 0.2 nats, and by another amount after each training run.
    """
    with tempfile.TemporaryDirectory() as directory:
        dequantized = pathlib.Path(directory) / "f32.gguf"
        command = [llama_program("llama-quantize"), "--allow-requantize", model, dequantized, "F32"]
        converted = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
        assert converted.returncode == 0, converted.stderr[-3000:]
        exact = ["--cache-type-k", "f32", "--cache-type-v", "f32", "--flash-attn", "off"]
        with llama_server("--threads", 1, "--model", dequantized, *exact, *words) as address:
            yield address
