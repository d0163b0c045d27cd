"""The ranks of one trainer: how they meet, how rank 0 calls the others, and how all end when one is lost.

Each rank has a connection to rank 0 beside PyTorch's process group. A collective operation only hangs or breaks when a rank
is lost; the connection tells which rank that was, and why.
"""

from __future__ import annotations

import contextlib
import datetime
import ipaddress
import os
import queue
import socket
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NoReturn

import psutil
import torch
import torch.distributed as dist

import wire
from calls import Reply, as_bytes, as_tensor, dispatch, is_out_of_memory
from rank import Rank

Address = tuple[str, int]
DIRECTORY = Path(__file__).parent
# Exit codes, as in `remote_rank.rs` and `link.rs`. After the second, a remote rank is started again. Only rank 0 has the third.
REFUSED, TRAINER_ENDED, OUT_OF_MEMORY = 2, 3, 4
# A connection counts as lost when the other machine's kernel has not answered for so long.
SILENCE_SECONDS = 15
# For the process group, once all ranks are there. A firewall that drops its packets would make it wait for ever.
CONNECT_SECONDS = 120
# Any program on the network may connect to the port, so a greeting is short and quick.
GREETING_BYTES, GREETING_SECONDS = 4096, 3
# The loss of a rank breaks the collective operations of all others, whose errors wait for the real cause to arrive.
CAUSE_SECONDS = 1

_ending = threading.Lock()


def end(cause: str, code: int = TRAINER_ENDED) -> NoReturn:
    """Ends the process from any thread, also during a collective operation. The node reads the first cause from its file."""
    _ending.acquire()
    with contextlib.suppress(OSError):
        (DIRECTORY / f"cause-{os.getpid()}").write_text(cause, encoding="utf-8")
        print(cause, flush=True)
    os._exit(code)


def describe_failure(error: Exception) -> tuple[str, int]:
    """The cause, and the exit code of rank 0."""
    traceback.print_exception(error)
    time.sleep(CAUSE_SECONDS)
    text = str(error).partition("\n")[0][:400]
    if is_out_of_memory(error):
        return f"ran out of memory ({text}); adapters, shorter samples or more ranks need less", OUT_OF_MEMORY
    return f"failed with {type(error).__name__}: {text}", TRAINER_ENDED


class Peer:
    """The connection to another rank. Its thread ends this process when that rank is lost."""

    def __init__(self, connection: socket.socket, name: str) -> None:
        self.connection, self.name = connection, name
        self.messages: queue.SimpleQueue[wire.Message] = queue.SimpleQueue()
        connection.settimeout(None)
        if connection.family != socket.AF_UNIX:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            options = {socket.TCP_NODELAY: 1, socket.TCP_KEEPIDLE: 2, socket.TCP_KEEPINTVL: 2}
            for option, value in {**options, socket.TCP_USER_TIMEOUT: 1000 * SILENCE_SECONDS}.items():
                connection.setsockopt(socket.IPPROTO_TCP, option, value)
        threading.Thread(target=self._read, daemon=True).start()

    @contextlib.contextmanager
    def _watching(self) -> Iterator[None]:
        try:
            yield
        except (EOFError, ConnectionError):
            end(f"{self.name} has ended")
        except OSError as error:
            end(f"{self.name} has not answered for {SILENCE_SECONDS} s, so its machine or the network is down ({error.strerror})")

    def _read(self) -> None:
        with self._watching():
            while True:
                self._take(*wire.receive(self.connection))

    def _take(self, message: dict[str, Any], payload: bytearray) -> None:
        if "failed" in message:
            end(f"{self.name} {message['failed']}", message["code"])
        if "refused" in message:
            end(f"rank 0 refuses this rank: {message['refused']}", REFUSED)
        self.messages.put((message, payload))

    def send(self, message: dict[str, Any], payload: torch.Tensor | None = None) -> None:
        with self._watching():
            wire.send(self.connection, message, as_bytes(payload))


def interface_of(address: str) -> str:
    for name, assigned in psutil.net_if_addrs().items():
        if any(own.address == address for own in assigned):
            return name
    if ipaddress.ip_address(address).is_loopback:
        return "lo"
    raise RuntimeError(f"no network interface has the address {address}")


def join_process_group(store: Callable[[], dist.Store], own: Rank, rank: int, size: int, address: str | None) -> None:
    """`address` is this machine's on the ranks' network. Without it they use the loopback interface alone."""
    interface = interface_of(address or "127.0.0.1")
    os.environ["GLOO_SOCKET_IFNAME"] = interface
    if address is None or "NCCL_SOCKET_IFNAME" not in os.environ:
        os.environ["NCCL_SOCKET_IFNAME"] = f"={interface}"
    cause = f"the ranks did not reach each other on {interface} within {CONNECT_SECONDS} s; all ports must be open between them"
    limit = threading.Timer(CONNECT_SECONDS, end, [cause])
    limit.start()
    # The node limits each call by its size.
    backend, timeout = "nccl" if own.device.type == "cuda" else "gloo", datetime.timedelta(days=1)
    dist.init_process_group(backend, store=store(), rank=rank, world_size=size, timeout=timeout)
    dist.all_reduce(total := torch.ones(1, device=own.device))
    assert total.item() == size
    limit.cancel()


def file_store(size: int) -> dist.Store:
    return dist.FileStore(str(DIRECTORY / "rendezvous"), size)


def connect(address: Address) -> socket.socket:
    """Waits for rank 0, which listens only while its node leads a job and lacks ranks."""
    print(f"waiting for rank 0 at {address[0]} port {address[1]}")
    while True:
        with contextlib.suppress(OSError):
            return socket.create_connection(address, timeout=GREETING_SECONDS)
        time.sleep(1)


def follow(own: Rank, connection: socket.socket) -> NoReturn:
    """Answers the calls of rank 0 until it ends."""
    first = Peer(connection, "rank 0")
    first.send(own.describe())
    try:
        place, _ = first.messages.get()
        if place["store"] is None:
            join_process_group(lambda: file_store(place["size"]), own, place["rank"], place["size"], None)
        else:
            host, port = place["store"]
            is_remote = connection.family != socket.AF_UNIX
            address = connection.getsockname()[0] if is_remote else host
            join_process_group(lambda: dist.TCPStore(host, port), own, place["rank"], place["size"], address)
            if is_remote:
                print(f"training as rank {place['rank']} of {place['size']}")
        while True:
            value, numbers = dispatch(own, first.messages.get())
            first.send({"done": value}, numbers)
    except Exception as error:
        cause, code = describe_failure(error)
        first.send({"failed": cause, "code": code})
        end(f"this rank {cause}")


class Group:
    """All ranks, as rank 0 sees them."""

    def __init__(self, own: Rank) -> None:
        self.own = own
        self.peers: list[Peer] = []
        self.descriptions = [own.describe()]

    def __len__(self) -> int:
        return 1 + len(self.peers)

    @contextlib.contextmanager
    def naming_failures(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if not self.peers:
                raise
            cause, code = describe_failure(error)
            end(f"rank 0 {cause}", code)

    def form(self, local: Sequence[socket.socket], listen: Address | None, remote_ranks: int, wait_seconds: float) -> None:
        self.peers = [Peer(connection, f"rank {rank}") for rank, connection in enumerate(local, 1)]
        self.descriptions += [peer.messages.get()[0] for peer in self.peers]
        if listen is not None:
            with listener(listen) as server:
                self._admit(server, len(self) + remote_ranks, wait_seconds)
            # PyTorch's own listener would be on all addresses.
            server = listener((listen[0], 0))
            host, port = server.getsockname()[:2]
            store = dist.TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=server.detach())
            self._join(store, (host, port))
        elif self.peers:
            self._join(file_store(len(self)), None)

    def _join(self, store: dist.Store, address: Address | None) -> None:
        for rank, peer in enumerate(self.peers, 1):
            peer.send({"rank": rank, "size": len(self), "store": address})
        join_process_group(lambda: store, self.own, 0, len(self), address[0] if address else None)

    def _admit(self, server: socket.socket, size: int, wait_seconds: float) -> None:
        deadline, missing = time.monotonic() + wait_seconds, size - len(self)
        host, port = server.getsockname()[:2]
        hosts: list[str] = []
        while len(self) < size:
            if (left := deadline - time.monotonic()) <= 0:
                came = f"{len(hosts)}, from {', '.join(sorted(set(hosts)))}" if hosts else "none"
                remedy = "start them with `starling engine rank`, or lower --remote-ranks"
                end(f"remote ranks: expected {missing} at {host} port {port} within {wait_seconds:g} s, got {came}; {remedy}")
            server.settimeout(left)
            with contextlib.suppress(TimeoutError):
                connection, (source, *_) = server.accept()
                if (description := greeting(connection)) is None:
                    connection.close()
                    continue
                if why := self._objection(description):
                    with contextlib.suppress(OSError):
                        wire.send(connection, {"refused": why})
                    end(f"a rank on {source} is refused: {why}")
                self.peers.append(Peer(connection, f"rank {len(self)} on {source}"))
                self.descriptions.append(description)
                hosts.append(source)

    def _objection(self, description: dict[str, Any]) -> str | None:
        for name, expected in self.descriptions[0]["software"].items():
            if (got := description["software"].get(name)) != expected:
                return f"{name}: expected {expected} as in rank 0, got {got!s:.100}"
        gpus = [other["gpu"] for other in self.descriptions]
        if (gpu := description.get("gpu")) and gpu in gpus:
            return f"expected a GPU of its own, got {gpu}, which rank {gpus.index(gpu)} has"
        return None

    def call(self, name: str, each: Sequence[dict[str, Any] | None] | None = None, /, **shared: Any) -> list[Reply]:
        """Calls a method of `Rank` on all ranks at once. `each` has arguments by rank, or `None` to leave one out."""
        calls = [None if own is None else {**shared, **own} for own in each or [{}] * len(self)]
        asked = [(peer, call) for peer, call in zip(self.peers, calls[1:]) if call is not None]
        for peer, call in asked:
            payload = call.pop("payload", None)
            peer.send({"call": name, **call}, payload)
        replies = [] if calls[0] is None else [getattr(self.own, name)(**calls[0])]
        for peer, _ in asked:
            message, payload = peer.messages.get()
            replies.append((message["done"], as_tensor(payload)))
        return replies


def listener(address: Address) -> socket.socket:
    try:
        return socket.create_server(address, family=socket.AF_INET6 if ":" in address[0] else socket.AF_INET, backlog=1024)
    except OSError as error:
        end(f"--rank-listen: cannot listen on {address[0]} port {address[1]}: {os.strerror(error.errno or 0)}")


def greeting(connection: socket.socket) -> dict[str, Any] | None:
    """`None` if whoever has connected is no rank, such as a health check."""
    connection.settimeout(GREETING_SECONDS)
    try:
        description, _ = wire.receive(connection, GREETING_BYTES)
    except (OSError, EOFError, ValueError, RecursionError):
        return None
    is_rank = isinstance(description, dict) and isinstance(description.get("software"), dict) and "gpu" in description
    return description if is_rank else None
