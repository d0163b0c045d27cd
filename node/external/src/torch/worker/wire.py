"""Messages between the node and rank 0, and between ranks.

A message is the length of its JSON (u32) and of its payload (u64), the JSON, and the payload: raw little-endian numbers.
"""

import json
import os
import socket
import struct
from typing import Any

LENGTHS = struct.Struct("<IQ")

Message = tuple[dict[str, Any], bytearray]


class StandardStreams:
    """Rank 0's connection to the node, which is two pipes on Windows. Prints and child processes get standard error in its place."""

    def __init__(self) -> None:
        self._input, self._output = os.fdopen(os.dup(0), "rb", buffering=0), os.fdopen(os.dup(1), "wb")
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(2, 1)

    def recv_into(self, buffer: memoryview) -> int:
        return self._input.readinto(buffer) or 0

    def sendall(self, data: bytes | memoryview) -> None:
        self._output.write(data)
        self._output.flush()


Connection = socket.socket | StandardStreams


def _receive_bytes(connection: Connection, count: int) -> bytearray:
    received = bytearray(count)
    rest = memoryview(received)
    while rest:
        length = connection.recv_into(rest)
        if length == 0:
            raise EOFError
        rest = rest[length:]
    return received


def receive(connection: Connection, most_bytes: int | None = None) -> Message:
    lengths = LENGTHS.unpack(_receive_bytes(connection, LENGTHS.size))
    if most_bytes is not None and sum(lengths) > most_bytes:
        raise ValueError(f"expected a message of at most {most_bytes} bytes, got {sum(lengths)}")
    return json.loads(_receive_bytes(connection, lengths[0])), _receive_bytes(connection, lengths[1])


def send(connection: Connection, message: dict[str, Any], payload: bytes | memoryview = b"") -> None:
    text = json.dumps(message).encode()
    connection.sendall(LENGTHS.pack(len(text), len(payload)) + text)
    if len(payload):
        connection.sendall(payload)
