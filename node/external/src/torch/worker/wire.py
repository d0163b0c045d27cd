"""Messages between the node and rank 0, and between ranks.

A message is the length of its JSON (u32) and of its payload (u64), the JSON, and the payload: raw little-endian numbers.
"""

import json
import socket
import struct
from typing import Any

LENGTHS = struct.Struct("<IQ")

Message = tuple[dict[str, Any], bytearray]


def _receive_bytes(connection: socket.socket, count: int) -> bytearray:
    received = bytearray(count)
    rest = memoryview(received)
    while rest:
        length = connection.recv_into(rest)
        if length == 0:
            raise EOFError
        rest = rest[length:]
    return received


def receive(connection: socket.socket, most_bytes: int | None = None) -> Message:
    lengths = LENGTHS.unpack(_receive_bytes(connection, LENGTHS.size))
    if most_bytes is not None and sum(lengths) > most_bytes:
        raise ValueError(f"expected a message of at most {most_bytes} bytes, got {sum(lengths)}")
    return json.loads(_receive_bytes(connection, lengths[0])), _receive_bytes(connection, lengths[1])


def send(connection: socket.socket, message: dict[str, Any], payload: bytes | memoryview = b"") -> None:
    text = json.dumps(message).encode()
    connection.sendall(LENGTHS.pack(len(text), len(payload)) + text)
    if len(payload):
        connection.sendall(payload)
