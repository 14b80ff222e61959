"""An HTTP service on a thread, for tests of blocking clients."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.ports import free_port


class App:
    """An HTTP service that echoes the method and path with a configurable status."""

    def __init__(self) -> None:
        self.status = 200
        self.location = ""
        self.requests: list[str] = []
        app = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                app.requests.append(self.path)
                self.send_response(app.status)
                if app.location:
                    self.send_header("Location", app.location)
                self.end_headers()
                self.wfile.write(f"{self.command} {self.path}".encode())

            def do_POST(self) -> None:
                self.do_GET()

            def log_message(self, format: str, *args: object) -> None:
                pass

        # The port must refuse connections after close().
        self.server = ThreadingHTTPServer(("127.0.0.1", free_port()), Handler)
        self.url = f"http://127.0.0.1:{self.server.server_port}"
        # close() waits for one polling interval, which is 0.5 s by default.
        threading.Thread(target=self.server.serve_forever, args=(0.01,), daemon=True).start()

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()
