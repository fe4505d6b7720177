"""Appends IDs to a Redis list, each on a new connection, and logs where direct calls went just before and after."""

import json
import signal
import socket
import sys
import time

STORE_PORT = 6379
CONTROL_PORT = 6380


def call(address: str, port: int, command: str) -> str:
    """Runs a command, and returns the name of the host that responded, or ""."""
    try:
        with socket.create_connection((address, port), timeout=2) as conn:
            conn.sendall(f"{command}\r\nCONFIG GET dbfilename\r\nQUIT\r\n".encode())
            words = conn.makefile().read().split()
    except OSError:
        return ""
    return words[-2] if words[-1:] == ["+OK"] else ""


def main(name: str, address: str) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # never exit between a write and its log entry
    while signal.sigtimedwait([signal.SIGTERM], 0.1) is None:
        write_id = time.time_ns()
        before = call(address, CONTROL_PORT, "PING")
        host = call(address, STORE_PORT, f"RPUSH {name} {write_id}")
        after = call(address, CONTROL_PORT, "PING")
        print(json.dumps({"id": write_id, "before": before, "host": host, "after": after}), flush=True)


main(sys.argv[1], sys.argv[2])
