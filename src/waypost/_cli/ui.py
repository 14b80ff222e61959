"""``waypost ui``: the registry's page in the user's own browser, without a certificate warning.

This command serves the page on loopback, and passes its requests on with the user's token, which
the browser never sees.  Other programs and pages can reach that port, too.  So the link has a code
that works once, for which the page gets a key that it sends in a header.  A cookie would not do:
browsers send it to every port of a host.
"""

import asyncio
import contextlib
import http.client
import json
import re
import secrets
import ssl
import threading
import webbrowser
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final, cast

import click

from waypost._cli import exits, output
from waypost._cli.options import server_option
from waypost._cli.terminal import echo
from waypost._client.admin import read_certificate, read_status
from waypost._protocol.connection_string import parse_connection_string
from waypost._protocol.ip import is_loopback
from waypost.errors import Unavailable, WaypostError

KEY_HEADER: Final = "X-Waypost-Key"
_PASSED_BACK: Final = ("content-type", "content-security-policy", "x-content-type-options")
_FILES: Final = re.compile(r"/|/console/[a-z_]+\.(js|css)")
_TIMEOUT_S: Final = 30.0
"""An event stream has a bookmark every ten seconds."""


@click.command(short_help="Open the registry's page in your browser.")
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=0,
    help="On this machine.  [default: a free one]",
)
@server_option
def ui(port: int, server: str) -> int:
    """Show the registry's page with your token, until Ctrl-C.  The link works once."""
    with PageServer(port, RegistryHttp(server)) as page:
        if output.is_for_people():
            echo(f"The page is at {page.link}", "Ctrl-C closes it.")
            threading.Thread(target=webbrowser.open, args=[page.link], daemon=True).start()
        else:
            output.print_json({"event": "ready", "url": page.link})
        with contextlib.suppress(KeyboardInterrupt):
            page.serve_forever()
    return exits.OK


class RegistryHttp:
    """The HTTP door of one node of a registry; another node takes over when that is lost."""

    def __init__(self, server: str) -> None:
        self._server = server
        self._token = parse_connection_string(server).token
        self._node = asyncio.run(self._find_node())

    async def _find_node(self) -> tuple[str, int, ssl.SSLContext | None]:
        status, address = await read_status(self._server)
        if not status.https_port or status.mode == "open":
            if status.mode != "open" and not is_loopback(address.host):
                raise Unavailable(f"{status.node} has no HTTPS: start it with --https-port")
            return address.host, status.http_port, None
        if status.has_users_certificate:
            return address.host, status.https_port, ssl.create_default_context()
        tls = ssl.create_default_context(cadata=(await read_certificate(self._server)).decode())
        tls.check_hostname = False  # it signs only this registry's nodes, and any of them will do
        return address.host, status.https_port, tls

    def get(self, path: str) -> http.client.HTTPResponse:
        """Send a request with the token; raises ``OSError`` or ``WaypostError``."""
        try:
            return self.send(path)
        except OSError:
            self._node = asyncio.run(self._find_node())
            return self.send(path)

    def send(
        self, path: str, method: str = "GET", body: bytes | None = None
    ) -> http.client.HTTPResponse:
        """The same for any method, without a second try."""
        host, port, tls = self._node
        headers = {"Connection": "close"}
        if self._token and (tls is not None or is_loopback(host)):
            headers["Authorization"] = f"Bearer {self._token}"
        connection = http.client.HTTPConnection(host, port, timeout=_TIMEOUT_S)
        if tls is not None:
            connection = http.client.HTTPSConnection(host, port, timeout=_TIMEOUT_S, context=tls)
        connection.request(method, path, body, headers)
        return connection.getresponse()


class PageServer(ThreadingHTTPServer):
    """Listens on loopback."""

    request_queue_size = 64

    def __init__(self, port: int, registry: RegistryHttp) -> None:
        super().__init__(("127.0.0.1", port), _PageRequest)
        code = secrets.token_urlsafe()
        self.registry = registry
        self.host = f"127.0.0.1:{self.server_port}"
        self.link = f"http://{self.host}/#code={code}"
        self.key = secrets.token_urlsafe()
        self.key_by_code = {code: self.key}
        self.actions: dict[str, Callable[[], object]] = {}
        """What a POST to these paths does here: the demo lets the page kill its nodes."""


class _PageRequest(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        page, shown = cast("PageServer", self.server), self.headers.get(KEY_HEADER, "")
        if self.headers.get("Host") != page.host:
            self._respond(403, detail=f"this is {page.host}")
        elif self.path == "/key" and (key := page.key_by_code.pop(shown, "")):
            self._respond(200, key=key)
        elif self.command == "GET" and _FILES.fullmatch(self.path):
            self._pass_on(page)  # the page itself is the same for every registry
        elif not secrets.compare_digest(shown.encode(), page.key.encode()):
            self._respond(401, detail="this link has been used: run 'waypost ui' again")
        elif self.command == "POST" and self.path in page.actions:
            page.actions[self.path]()
            self._respond(200)
        else:
            self._pass_on(page)

    do_POST = do_PUT = do_DELETE = do_GET  # noqa: N815

    def _pass_on(self, page: PageServer) -> None:
        try:
            if self.command == "GET":
                response = page.registry.get(self.path)
            else:
                body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
                response = page.registry.send(self.path, self.command, body)
        except (OSError, WaypostError) as error:
            self._respond(502, detail=f"the registry does not answer: {error}")
            return
        with response, contextlib.suppress(OSError, http.client.HTTPException):
            self.send_response(response.status)
            self.send_header("cache-control", "no-store")
            if page.actions:
                self.send_header("x-waypost-demo", "1")
            for name in _PASSED_BACK:
                if value := response.getheader(name):
                    self.send_header(name, value)
            self.end_headers()
            while chunk := response.read1():
                self.wfile.write(chunk)

    def _respond(self, status: int, **body: str) -> None:
        self.send_response(status)
        self.send_header("content-type", "application/json")
        self.send_header("cache-control", "no-store")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing: the page asks every second."""
