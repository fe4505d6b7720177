"""An application that logs the path of each request before it reads the body.

Arguments: port, log. After SIGUSR1 it resets every connection in the middle of a
body: that of the request, or else that of the response.
"""

import http.server
import os
import signal
import socket
import struct
import sys
import threading

log = os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
broken = threading.Event()
signal.signal(signal.SIGUSR1, lambda *_: broken.set())


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def serve(self) -> None:
        os.write(log, self.path.encode() + b"\n")
        length = int(self.headers.get("Content-Length", 0))
        head = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n"
        if not broken.is_set():
            body = self.rfile.read(length)
            self.wfile.write(head % len(body) + body)
            return
        if not self.rfile.read(length // 2):
            self.wfile.write(head % 8 + b"half")
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        os.close(self.connection.detach())
        self.close_connection = True

    do_GET = do_POST = serve


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, request: object, client_address: object) -> None:
        """Resets are expected."""


Server(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
