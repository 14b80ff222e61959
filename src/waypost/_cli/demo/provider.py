"""The demo provider, which registers itself and responds to every call with its name.

    python -m waypost._cli.demo.provider ADDRESS SERVICE NAME TTL [VERSION]

The provider serves HTTP and prints one JSON line after registering. It exits when its standard
input closes, so it never outlives the demo.
"""

import itertools
import json
import signal
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final

import waypost

HOST: Final = "127.0.0.1"
FAULTY: Final = "1.1"  # This version fails every third call, but reports itself as healthy.


def serve_http(name: bytes, statuses: tuple[int, ...]) -> int:
    """Start an HTTP server in the background and return its port. It cycles through statuses."""
    next_status = itertools.cycle(statuses).__next__

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        wbufsize = -1  # Buffer the output to send the headers and body in one packet.

        def do_GET(self) -> None:
            self.send_response(next_status())
            self.send_header("Content-Length", str(len(name)))
            self.end_headers()
            self.wfile.write(name)

        def log_message(self, format: str, *args: object) -> None:
            pass

    server = ThreadingHTTPServer((HOST, 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_address[1]


def main(address: str, service: str, name: str, ttl_s: str, version: str = "") -> None:
    """Start the provider's server, register it, and run until standard input closes."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent process handles Ctrl-C.
    port = serve_http(name.encode(), (200, 200, 500) if version == FAULTY else (200,))

    began = time.monotonic()
    with (
        waypost.connect(address, cache_dir=None) as registry,
        registry.register(service, id=name, host=HOST, port=port, ttl=int(ttl_s), version=version),
    ):
        print(json.dumps({"id": name, "port": port, "began": began}), flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    main(*sys.argv[1:])
