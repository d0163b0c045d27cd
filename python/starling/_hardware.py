"""Tells a script what its job will run on and whether it fits there, and installs the engines for NVIDIA GPUs."""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Mapping
from typing import Any

from ._errors import notify, warn
from ._node import Node, data_directory, program

# The process ids of the nodes that this process has described.
_described: set[int] = set()


def install_engines(*, data: str | os.PathLike[str] | None = None, python: str | os.PathLike[str] | None = None) -> None:
    """Installs vLLM and PyTorch for this machine's NVIDIA GPU into the data directory, unless they are there.

    It needs 18 GiB of disk. A node that this process has started is restarted, so that the next job uses the GPU.
    Without a GPU and a driver that these engines can use, it raises `Error` and downloads nothing.

    Args:
        data: The node's data directory, as in `train`.
        python: The interpreter on which the engines' own environment is built. Your environment is not changed.
    """
    node = Node(data, (), starts=False)
    installed = node.command("engine", "install", "--require-gpu", *([] if python is None else [f"--python={python}"]))
    versions, gpus = installed["versions"], ", ".join(gpu["name"] for gpu in installed["gpus"])
    notify(f"vLLM {versions['vllm']} and PyTorch {versions['torch']} are installed for {gpus or 'no GPU'}")
    for warning in installed["warnings"]:
        notify(warning)
    if not node.is_running() or (node.insist("/starling/v1/status").get("engine") or {}).get("has_vllm"):
        return
    if node.is_own():
        node.restart()
    else:
        warn(f"the node on {node.data} chose its engine at its start, and is not this process's alone: restart it to use the GPU")


def describe(node: Node, torch: Mapping[str, Any] | None = None) -> None:
    """Names the device and the engine once for each node, and warns of an unused GPU every time.

    `torch` is the job's `TorchChoice` of `node/api/src/types/fit.rs`, if it has one.
    """
    status = node.insist("/starling/v1/status")
    # Only servers have an engine.
    engine, device = status.get("engine"), status["device"]
    if status["pid"] not in _described:
        _described.add(status["pid"])
        if engine:
            notify(f"this machine computes on {device['name']} ({device['memory_bytes'] / 2**30:.0f} GiB) with {engine['name']}")
            for warning in engine["warnings"]:
                notify(warning)
        elif "engine" in status:
            notify("this node is no server, so the job runs on the other machines of its mesh")
        notify(f"to open the dashboard, run: {_command(node, 'dashboard')}")
    if torch:
        notify(torch["text"])
        if torch["warning"]:
            warn(f"this machine's GPU is NOT USED: {torch['warning']}")
    elif gpu := engine and engine["without_vllm"]:
        call = "starling.install_engines()" if node.data == data_directory(None) else f"starling.install_engines(data={str(node.data)!r})"
        remedy = f"vLLM cannot use it: {gpu['obstacle']}" if gpu["obstacle"] else f"To train on it with vLLM and PyTorch, first call {call}"
        if gpu["is_unused"]:
            warn(f"this machine's {gpu['name']} is NOT USED, so it trains on the CPU.", remedy)
        else:
            notify(f"the built-in engine is slow on this machine's {gpu['name']}. {remedy}")
    elif status["gpu_unused"]:
        warn(f"this machine's GPU is not used: {status['gpu_unused']}")


def _command(node: Node, subcommand: str) -> str:
    path = os.path.normpath(program())
    return shlex.join(["starling" if shutil.which("starling") == path else path, "--data", str(node.data), subcommand])


def tell_fit(fit: Mapping[str, Any], arguments: Mapping[str, Any]) -> None:
    """`fit` is `Fit` in `node/api/src/types/fit.rs`, and `arguments` are the call's `model`, `trainer` and `node_options`."""
    if fit["verdict"] == "fits":
        notify("the job fits into this machine's memory")
    elif fit["verdict"] == "too_large":
        outlook = "It waits for a larger server" if not fit["other_servers"] else "It needs another server of the mesh that has room"
        fixes = [f"    {_as_arguments(fix, arguments)}" for fix in fit["shortage"]["fixes"]]
        advice = "To train here, call `starling.train` again with" + (" one of these:" if len(fixes) > 1 else ":")
        if fixes:
            warn(f"the job does NOT FIT this machine: {fit['shortage']['problem']}.", f"{outlook}. {advice}", *fixes)
        else:
            warn(f"the job does NOT FIT this machine: {fit['shortage']['text']}.", f"{outlook}.")


def waits_for_server(shortage: Mapping[str, Any]) -> str:
    fixes = [_as_arguments(fix, {}) for fix in shortage["fixes"] if set(fix["keys"]) == {"trainer"} and not fix["node_options"]]
    why = f"{shortage['problem']}; it fits with {fixes[0]}" if fixes else shortage["text"]
    return f"waits for a larger server: {why}"


def _as_arguments(fix: Mapping[str, Any], arguments: Mapping[str, Any]) -> str:
    """Keeps what the call's own tables have, so that the result can replace them."""
    written = []
    for name, table in fix["keys"].items():
        own = arguments.get(name) or {}
        if not isinstance(own, Mapping):
            own = {"path": os.fspath(own)}
        if "quantize" in table and "name" in own:
            # The unquantized model may have this name by now.
            table = {**table, "name": f"{own['name']}-{table['quantize']}"}
        written.append(f"{name}={ {**own, **table}!r}")
    if fix["node_options"]:
        options = [*arguments.get("node_options", ()), *fix["node_options"]]
        written.append(f"node_options={options!r}  # stop the node first; in a notebook, restart the kernel")
    return ", ".join(written) or f"# {fix['text']}"
