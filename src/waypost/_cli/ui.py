"""The ``waypost ui`` command, which opens the web console without a certificate warning.

The command runs a proxy on loopback that adds the user's token to each request, so the browser
never sees the token. Other local programs and web pages can also reach the proxy. The link
therefore contains a one-time code, which the console exchanges for a key that it sends in a header.
All tabs share the key through the browser's local storage, which only this port can read.
A cookie would be unsafe, because browsers send cookies to every port of a host.

Any local user can ask for a new link, for another browser. The proxy never sends it, and prints it
only if stdout is a terminal, because others may be able to read a log.
"""

import asyncio
import contextlib
import http.client
import json
import re
import secrets
import ssl
import sys
import threading
import time
import webbrowser
from collections import deque
from collections.abc import Callable, Generator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final, cast

import click

from waypost._base.net.ip import is_loopback
from waypost._base.net.tls import verifying_context
from waypost._base.os.terminal import sentence
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._cli import output
from waypost._cli.options import server_option
from waypost._cli.output import echo
from waypost._cli.secret_output import make_private
from waypost._client.admin import read_certificate, read_status
from waypost.errors import Unavailable, WaypostError

KEY_HEADER: Final = "X-Waypost-Key"

# The headers of the registry's responses that the proxy passes on to the browser.
_PASSED_BACK: Final = (
    "content-type",
    "content-encoding",
    "content-security-policy",
    "x-content-type-options",
)

# The paths of the console's static files.
_FILES: Final = re.compile(r"/|/console/[a-z0-9_.-]+\.(js|css)")

# The socket timeout for requests to the registry. An idle event stream still sends an event every
# 10 s, so the timeout does not close a healthy stream.
_TIMEOUT_S: Final = 30.0

# A firewall may silently drop a connection that is idle for long, so an older one is not used.
_IDLE_S_MAX: Final = 20.0

# Any local program can ask for a link, so this pause keeps it from flooding the terminal.
_LINK_PAUSE_S: Final = 5.0

_NEEDS_LINK: Final = "This browser needs its own link. Reload the page to get one."
_NO_TERMINAL: Final = (
    "No link was printed, because the command's output is JSON or goes to a file or a pipe. Run "
    "'waypost ui' again for a new link. For the console of 'waypost up', run 'waypost ui' with "
    "$WAYPOST set to the value that 'waypost up' has printed."
)

type _Exchange = tuple[http.client.HTTPConnection, http.client.HTTPResponse]


@click.command()
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=0,
    help="The local port to serve the console on. [default: a free port]",
)
@server_option
def ui(port: int, server: str) -> None:
    """Open the web console in your browser, authenticated with your token.

    The printed link works in any number of tabs, but only in the first browser that opens it. In
    another browser, the console offers to print a new link, if the output is a terminal. The
    console is available until you press Ctrl-C.
    """
    make_private(sys.stdout)  # The link gives the permissions of the token.
    with PageServer(port, RegistryHttp(server)) as page:
        if output.is_for_people():
            echo(f"The console is at {page.link}", "Press Ctrl-C to stop.")
            threading.Thread(target=webbrowser.open, args=[page.link], daemon=True).start()
        else:
            output.print_json({"event": "ready", "url": page.link})
        with contextlib.suppress(KeyboardInterrupt):
            page.serve_forever()


class RegistryHttp:
    """An HTTP client for one registry node. GET requests fail over to another node."""

    def __init__(self, server: str) -> None:
        self._server = server
        self._token = parse_connection_string(server).token
        self._node = asyncio.run(self._find_node())
        # The connections that can be used again, each with the time of its last use. A new one
        # costs two more round trips.
        self._idle: deque[tuple[http.client.HTTPConnection, float]] = deque()

    async def _find_node(self) -> tuple[str, int, ssl.SSLContext | None]:
        """Return a reachable node's host and port, and the TLS context or None for HTTP."""
        status, address = await read_status(self._server)
        if not status.https_port or status.mode == "open":
            if status.mode != "open" and not is_loopback(address.host):
                raise Unavailable(
                    f"Node {status.node} does not serve HTTPS. Restart it with --https-port."
                )
            return address.host, status.http_port, None

        if status.has_users_certificate:
            return address.host, status.https_port, verifying_context()

        tls = verifying_context(ca_text=(await read_certificate(self._server)).decode())
        # Skip the host name check. This CA issues certificates only to the registry's own nodes,
        # and it does not matter which of them responds.
        tls.check_hostname = False
        return address.host, status.https_port, tls

    @contextlib.contextmanager
    def request(
        self, method: str, path: str, body: bytes | None, headers: dict[str, str]
    ) -> Generator[http.client.HTTPResponse]:
        """Send a request, and yield its response. Only a GET request is ever sent twice."""
        if method == "GET":
            connection, response = self._get(path, headers)
        else:  # The node may just be closing an idle connection, which would lose the request.
            connection, response = self._send(self._connect(), method, path, body, headers)

        try:
            yield response
        finally:
            is_complete = response.isclosed() or response.length == 0
            response.close()
            if method == "GET" and is_complete and not response.will_close:
                self._idle.append((connection, time.monotonic()))
            else:
                connection.close()

    def close(self) -> None:
        """Close the idle connections."""
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop()[0].close()

    def _get(self, path: str, headers: dict[str, str]) -> _Exchange:
        """Try an idle or new connection. If it fails, find a reachable node and retry once."""
        try:
            return self._send(
                self._idle_connection() or self._connect(), "GET", path, None, headers
            )
        except OSError, http.client.HTTPException:
            self.close()
            self._node = asyncio.run(self._find_node())
            return self._send(self._connect(), "GET", path, None, headers)

    def _idle_connection(self) -> http.client.HTTPConnection | None:
        with contextlib.suppress(IndexError):
            while True:
                connection, used_s = self._idle.pop()
                if time.monotonic() - used_s < _IDLE_S_MAX:
                    return connection
                connection.close()
        return None

    def _connect(self) -> http.client.HTTPConnection:
        host, port, tls = self._node
        if tls is None:
            return http.client.HTTPConnection(host, port, timeout=_TIMEOUT_S)
        return http.client.HTTPSConnection(host, port, timeout=_TIMEOUT_S, context=tls)

    def _send(
        self,
        connection: http.client.HTTPConnection,
        method: str,
        path: str,
        body: bytes | None,
        headers: dict[str, str],
    ) -> _Exchange:
        """Send a request without retrying. The token is included only over TLS or loopback."""
        # The console's service names already include their namespace. X-Waypost-Console tells the
        # node not to add the token's default namespace to them.
        headers = headers | {"X-Waypost-Console": "proxy"}
        has_tls = isinstance(connection, http.client.HTTPSConnection)
        if self._token and (has_tls or is_loopback(connection.host)):
            headers["Authorization"] = f"Bearer {self._token}"

        try:
            connection.request(method, path, body, headers)
            return connection, connection.getresponse()
        except BaseException:
            connection.close()
            raise


class PageServer(ThreadingHTTPServer):
    """The loopback proxy that serves the console to the browser."""

    request_queue_size = 64
    allow_reuse_address = sys.platform != "win32"  # Windows would allow binding a port in use.

    def __init__(self, port: int, registry: RegistryHttp) -> None:
        self.registry = registry  # A failure to bind the port calls `server_close`.
        super().__init__(("127.0.0.1", port), _PageRequest)
        self.host = f"127.0.0.1:{self.server_port}"
        self.key = secrets.token_urlsafe()
        self._lock = threading.Lock()
        self._code = secrets.token_urlsafe()
        self._next_print_s = 0.0

        # The POST requests that the proxy handles itself, as a map from URL path to handler. The
        # demo uses these handlers to let the user kill nodes from the console.
        self.actions: dict[str, Callable[[], object]] = {}

    @property
    def link(self) -> str:
        """The link for the next browser."""
        return f"http://{self.host}/#code={self._code}"

    def redeem(self, code: str) -> bool:
        """Return True if a code is that of the link, which then stops working."""
        with self._lock:
            is_valid = secrets.compare_digest(code.encode(), self._code.encode())
            if is_valid:
                self._code = secrets.token_urlsafe()
                self._next_print_s = 0.0
            return is_valid

    def print_link(self) -> None:
        """Print the link, unless it has just been printed."""
        with self._lock:
            if time.monotonic() < self._next_print_s:
                return
            self._next_print_s = time.monotonic() + _LINK_PAUSE_S

        echo(f"A browser has asked for a link to the console. If it is yours, use {self.link}")

    def server_close(self) -> None:
        super().server_close()
        self.registry.close()


class _PageRequest(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        page = cast("PageServer", self.server)
        # The header holds the link's one-time code in a request for /key, and otherwise the key.
        credential = self.headers.get(KEY_HEADER, "")
        if self.headers.get("Host") != page.host:
            self._respond(403, detail=f"The Host header must be {page.host}.")
        elif self.path == "/key" and page.redeem(credential):
            self._respond(200, key=page.key)
        elif self.command == "POST" and self.path == "/link" and credential:
            # Any value of the header will do. Other websites cannot set it.
            if output.is_for_people():
                page.print_link()
                self._respond(200)
            else:
                self._respond(409, detail=_NO_TERMINAL)
        elif self.command == "GET" and _FILES.fullmatch(self.path):
            # Serve static files without checking the key, because they contain no registry data.
            self._pass_on(page)
        elif not secrets.compare_digest(credential.encode(), page.key.encode()):
            self._respond(401, detail=_NEEDS_LINK, field="link")
        elif self.command == "POST" and self.path in page.actions:
            page.actions[self.path]()
            self._respond(200)
        else:
            self._pass_on(page)

    do_POST = do_PUT = do_DELETE = do_GET  # noqa: N815

    def _pass_on(self, page: PageServer) -> None:
        headers = {"Accept-Encoding": self.headers.get("Accept-Encoding", "identity")}
        try:
            body = self.rfile.read(int(self.headers.get("Content-Length", "0"))) or None
            with page.registry.request(self.command, self.path, body, headers) as response:
                self._pass_back(page, response)
        except (OSError, http.client.HTTPException, WaypostError) as error:
            self._respond(502, detail=f"The registry is not responding. {sentence(str(error))}")

    def _pass_back(self, page: PageServer, response: http.client.HTTPResponse) -> None:
        with contextlib.suppress(OSError, http.client.HTTPException):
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
        """Suppress request logging, because the console polls every second."""
