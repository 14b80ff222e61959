"""Providers that respond with their own name, over gRPC and HTTP."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc

from tests.support.clients.program import SHUTDOWN_POLL_S


class Provider:
    """A provider with a gRPC port and an HTTP port."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.delay_s = 0.0
        self.fails_every = 0
        """If positive, every call with a multiple of this number gets 503 or ``UNAVAILABLE``."""
        self.resets = False
        """If true, a failing HTTP request loses its connection instead."""
        provider, response, numbers = self, name.encode(), itertools.count(1)

        def succeeds() -> bool:
            if self.delay_s:
                time.sleep(self.delay_s)
            return not self.fails_every or next(numbers) % self.fails_every > 0

        def respond(_: bytes, context: grpc.ServicerContext) -> bytes:
            if not succeeds():
                context.abort(grpc.StatusCode.UNAVAILABLE, name)
            return response

        handler = grpc.unary_unary_rpc_method_handler(respond)
        self._grpc = grpc.server(ThreadPoolExecutor(2))
        self._grpc.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler("test.Echo", {"Who": handler}),)
        )
        self.grpc_port = self._grpc.add_insecure_port("127.0.0.1:0")
        self._grpc.start()

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def do_GET(self) -> None:
                is_success = succeeds()
                if provider.resets and not is_success:
                    self.close_connection = True
                    return
                self.send_response(200 if is_success else 503)
                self.send_header("content-length", str(len(response)))
                self.end_headers()
                self.wfile.write(response)

            def log_message(self, format: str, *args: object) -> None:
                pass

        self._http = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._http.daemon_threads = True
        self.http_port = self._http.server_address[1]
        self._thread = threading.Thread(
            target=self._http.serve_forever, args=(SHUTDOWN_POLL_S,), daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        self._grpc.stop(0).wait()
        self._http.shutdown()
        self._http.server_close()
        self._thread.join()
