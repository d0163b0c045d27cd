"""The sampler, or a rank of the trainer. The sampler and rank 0 talk to the node on their standard streams.

The standard input of a further rank is a socket to rank 0. A remote rank has none, and connects to rank 0 at `--join`.
"""

import argparse
import ctypes
import json
import os
import socket
import subprocess
import sys
from typing import NoReturn

import wire

# glibc's option for the size from which a block is mapped, and given back when it is freed.
M_MMAP_THRESHOLD = -3


def take_standard_input() -> socket.socket:
    """Programs that the libraries start, such as compilers, must not inherit the socket."""
    connection = socket.socket(fileno=os.dup(0))
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    return connection


def start_local_rank(device: str) -> socket.socket:
    """It is in this process group, with which the node ends it."""
    ours, theirs = socket.socketpair()
    with theirs:
        subprocess.Popen([sys.executable, __file__, "--follow", "--devices", device], stdin=theirs.fileno())
    return ours


def limit_fragmentation() -> None:
    """The layers' inputs, which live for a whole pass, would split the allocator's large blocks and waste gigabytes.

    `expandable_segments` would help too, but fails with many drivers of WSL2 (pytorch/pytorch#192330).
    """
    if "PYTORCH_ALLOC_CONF" not in os.environ:
        os.environ.setdefault("PYTORCH_CUDA_ALLOC_CONF", "max_split_size_mb:128")


def map_large_tensors() -> None:
    """On the heap, the holes between a pass's tensors double the trainer's memory, and the process keeps all of it after the step.

    With huge pages, mapping each tensor anew takes no longer.
    """
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2 << 20)


def address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    return host.strip("[]"), int(port)


def follow(options: argparse.Namespace) -> NoReturn:
    connection = None if options.join else take_standard_input()
    import group
    import rank

    own = rank.Rank(options.devices[0])
    group.follow(own, connection or group.connect(options.join))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", nargs="+", required=True, help="this rank's, and those of the ranks that it starts")
    parser.add_argument("--sample", action="store_true", help="the sampler")
    parser.add_argument("--choose", nargs="?", const="", metavar="DTYPE", help="only print the device and the precision to use")
    parser.add_argument("--follow", action="store_true", help="not rank 0")
    parser.add_argument("--join", type=address)
    parser.add_argument("--listen", type=address)
    parser.add_argument("--remote-ranks", type=int, default=0)
    parser.add_argument("--wait-seconds", type=float, default=0)
    options = parser.parse_args()
    limit_fragmentation()
    if options.choose is not None:
        import devices

        print(json.dumps(devices.choose(options.devices[0], options.choose or None)))
        return
    if sys.platform == "linux" and options.devices[0] == "cpu" and not options.sample:
        map_large_tensors()
    if options.join or options.follow:
        follow(options)
    node = wire.StandardStreams()
    local = [start_local_rank(device) for device in options.devices[1:]]
    # Importing PyTorch takes seconds, which all local ranks spend at the same time.
    import calls

    if options.sample:
        import sampler

        calls.serve(node, sampler.Sampler(options.devices[0]), recover=lambda: None)
        return
    import coordinator
    import group
    import rank

    ranks = group.Group(rank.Rank(options.devices[0]))
    with ranks.naming_failures():
        ranks.form(local, options.listen, options.remote_ranks, options.wait_seconds)
        coordinator.serve(node, ranks)


if __name__ == "__main__":
    main()
