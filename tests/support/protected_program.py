"""A server on 127.0.0.1 that records its requests. The arguments are its kind and its port.

A request is in the file ``$REQUESTS_FILE`` before its response is sent. A pipe would deliver it
to the test later.
"""

import os
import socketserver
import sys
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar


class Http(BaseHTTPRequestHandler):
    """Responds with "secret" and the body. A request for ``/break`` makes ``/health`` fail.

    A request for ``/early`` is refused before its body is read.
    """

    protocol_version = "HTTP/1.1"
    broken: ClassVar[set[str]] = set()

    def do_GET(self) -> None:
        with Path(os.environ.get("REQUESTS_FILE", os.devnull)).open("a") as file:
            print(self.command, self.path, file=file)
        if self.path == "/break":
            self.broken.add("/health")
        if self.path == "/early":
            self.send_error(413)
            return
        body = b"secret" + self.rfile.read(int(self.headers.get("content-length", 0)))
        self.send_response(500 if self.path in self.broken else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET  # noqa: N815

    def log_message(self, format: str, *args: Any) -> None:
        pass


class Tcp(socketserver.BaseRequestHandler):
    """Speaks first, echoes, and says goodbye after a half-close."""

    def handle(self) -> None:
        self.request.sendall(b"hello ")
        while data := self.request.recv(65536):
            self.request.sendall(data)
        self.request.sendall(b" bye")


def serve_grpc(port: int) -> None:
    import grpc

    def handlers(service: str, **methods: Any) -> Any:
        unary = {name: grpc.unary_unary_rpc_method_handler(each) for name, each in methods.items()}
        return grpc.method_handlers_generic_handler(service, unary)

    server = grpc.server(
        ThreadPoolExecutor(2),
        [
            handlers("t.T", Get=lambda request, _: b"secret" + request),
            handlers("grpc.health.v1.Health", Check=lambda *_: b"\x08\x01"),
        ],
    )
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    print("accepts", flush=True)
    server.wait_for_termination()


def main(kind: str, port: str, host: str = "127.0.0.1") -> None:
    if kind == "grpc":
        serve_grpc(int(port))
        return
    server = ThreadingHTTPServer((host, int(port)), Http if kind == "http" else Tcp)
    server.handle_error = lambda *_: None  # type: ignore[method-assign]
    print("accepts", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
