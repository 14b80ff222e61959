"""Run a single health check probe, following redirects and connecting only to allowed addresses.

Every probe opens a new connection, because a healthy target must accept new connections. A probe
uses a few KiB of memory, finishes within its timeout and then aborts its connection. A target that
hangs or floods the connection therefore cannot delay the probes of other targets.
"""

import asyncio
import socket
import ssl
from typing import Final, NamedTuple, Protocol
from urllib.parse import urlsplit

import msgspec

from waypost._base.net.host_names import address_family
from waypost._base.net.host_port import join_host_port, split_host_port
from waypost._base.net.os_errors import failure_reason
from waypost._base.net.tls import verifying_context
from waypost._base.protocol.health_checks import TIMEOUT_MS_DEFAULT, Check
from waypost._client.probes import grpc_probe, http_probe
from waypost._client.probes.dialing import NotDialled, ProbeDialer
from waypost._client.probes.probe_result import ProbeResult
from waypost._client.probes.probe_timeout import ProbeTimer, probe_timeout
lazy from waypost._client.probes.script_probe import Scripts

# The maximum number of redirects per probe, which prevents endless redirect loops. The value
# matches the limit of Go's HTTP client, which Consul uses.
REDIRECTS_MAX: Final = 10

# The event loop's own limit on a handshake must never end a probe, because it counts stalls.
_HANDSHAKE_S: Final = 1e6


class ResponseReader(Protocol):
    def feed(self, data: bytes) -> ProbeResult | None:
        """Parse more response bytes. Return the probe result, or None if more data is needed."""
        ...

    def end(self) -> ProbeResult:
        """Return the result after the target has closed the connection."""
        ...


class Endpoint(NamedTuple):
    host: str
    port: int
    is_tls: bool


class _Server(NamedTuple):
    """A server that has responded to a request."""

    host: str
    address: str  # The IP address that `host` was resolved to.


class _Progress(msgspec.Struct):
    """How far a probe has come, which explains a timeout or an error."""

    spare_s: float  # How much the timeout may still grow for a distant target.
    has_connected: bool = False  # Whether any request of the probe has established its connection.
    stage: str = ""  # The step that the latest request has reached, for the output of a failure.
    redirect: str = ""  # A note for the output if the latest request followed a redirect.
    reader: ResponseReader | None = None  # The parser of the latest response. A TCP check has none.

    def describe(self, check: Check, failure: str) -> str:
        return f"{_title(check)}{self.redirect}: {failure} while {self.stage}."


class Probes:
    def __init__(self, dialer: ProbeDialer, scripts: Scripts | None = None) -> None:
        """Set up the probes. Script checks always fail if ``scripts`` is None."""
        self._dialer = dialer
        self._scripts = scripts
        self._contexts = TlsContexts()

    def is_this_machine(self, host: str) -> bool:
        """Return True if a host refers to the machine that the probes run on."""
        return self._dialer.names_this_machine(host)

    async def probe(self, check: Check) -> ProbeResult:
        """Probe a target once, within the check's timeout, which excludes name lookups."""
        if check.kind == "script":
            return await self._run_script(check)

        timeout_s = check.probe_timeout_ms / 1000
        # A default timeout that a short interval has reduced can be less than the round trips take.
        longest_s = (check.timeout_ms or TIMEOUT_MS_DEFAULT) / 1000
        progress = _Progress(spare_s=longest_s - timeout_s)
        try:
            async with probe_timeout(timeout_s) as timer:
                return await self._follow_redirects(check, timer, progress)
        except TimeoutError:
            return _result_of_timeout(check, timeout_s, progress)
        except NotDialled as error:
            output = f"{_title(check)}: {error}"
            return ProbeResult(
                "critical", output, is_forbidden=not error.is_busy, is_busy=error.is_busy
            )
        # ValueError is raised if the host name cannot be encoded with IDNA.
        except (OSError, ValueError) as error:
            return ProbeResult(
                "critical",
                progress.describe(check, _describe_error(error)),
                is_refused=isinstance(error, ConnectionRefusedError),
                is_unreachable=True,
                is_silent=not progress.has_connected,
            )

    async def _run_script(self, check: Check) -> ProbeResult:
        if self._scripts is None:
            return ProbeResult(
                "critical",
                "Script checks are disabled on this node. Start it with 'waypost serve "
                "--check-scripts'.",
            )
        return await self._scripts.run(check)

    async def _follow_redirects(
        self, check: Check, timer: ProbeTimer, progress: _Progress
    ) -> ProbeResult:
        """Send the check's request, and one more for each redirect."""
        next_check = check
        previous: _Server | None = None
        for _ in range(REDIRECTS_MAX + 1):
            progress.stage = "looking up the host"
            progress.reader = None
            endpoint = endpoint_of(next_check)
            with timer.paused():  # Neither step depends on the target.
                await self._dialer.load_names(endpoint.host, check.registered_from)
                context = await self._contexts.of(next_check) if endpoint.is_tls else None

            result, previous = await self._send_request(
                next_check, context, previous, timer, progress
            )
            if result.elsewhere is None:
                return result
            next_check = result.elsewhere
            # Omit the path and the query, which may differ in every redirect.
            host, port, _ = endpoint_of(next_check)
            progress.redirect = f" (redirected to {join_host_port(host, port)})"

        return ProbeResult(
            "critical", f"{_title(check)}: redirected more than {REDIRECTS_MAX} times."
        )

    async def _send_request(
        self,
        check: Check,
        context: ssl.SSLContext | None,
        previous: _Server | None,
        timer: ProbeTimer,
        progress: _Progress,
    ) -> tuple[ProbeResult, _Server]:
        """Send one request, and return its result and the server that has responded.

        ``previous`` is the server that has redirected the probe, or None for the first request.
        """
        host, port, _ = endpoint_of(check)

        async def try_address(address: str) -> tuple[ProbeResult, _Server]:
            progress.stage = "connecting"
            server_name = check.tls_server_name or host
            result = await _exchange(check, address, port, server_name, context, timer, progress)
            return result, _Server(host, address)

        # After a redirect to the same host, reuse its address. A second lookup could return another
        # server, which would then receive the credentials that are meant for the first one.
        destination = previous.address if previous and previous.host == host else host
        redirected_by = previous.address if previous else ""
        return await self._dialer.dial(
            destination, check.registered_from, try_address, redirected_by=redirected_by
        )


class TlsContexts:
    def __init__(self) -> None:
        # The context for each pair of (skips verification, is for gRPC).
        self._contexts: dict[tuple[bool, bool], ssl.SSLContext] = {}

        # Lets the probes that begin together share one loading of the system's certificates.
        self._creating = asyncio.Lock()

    async def of(self, check: Check) -> ssl.SSLContext:
        key = (check.tls_skip_verify, check.kind == "grpc")
        if key not in self._contexts:
            async with self._creating:
                if key not in self._contexts:
                    self._contexts[key] = await _new_context(check)
        return self._contexts[key]


async def _new_context(check: Check) -> ssl.SSLContext:
    if check.tls_skip_verify:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    else:
        # Use a thread, because loading the system certificates takes tens of milliseconds.
        context = await asyncio.to_thread(verifying_context)
    if check.kind == "grpc":
        context.set_alpn_protocols([grpc_probe.ALPN])
    return context


class _ProbeConnection(asyncio.Protocol):
    """Sends a request and feeds the response to a reader until the result is known."""

    def __init__(self, request: bytes, reader: ResponseReader | None, progress: _Progress) -> None:
        self._request = request
        self._reader = reader
        self._progress = progress
        self.result: asyncio.Future[ProbeResult] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._progress.stage = "waiting for a response"
        if self._request:
            transport.write(self._request)  # type: ignore[attr-defined]

    def data_received(self, data: bytes) -> None:
        if self._reader is not None and not self.result.done():
            self._progress.stage = "reading the response"
            result = self._reader.feed(data)
            if result is not None:
                self.result.set_result(result)

    def connection_lost(self, exc: Exception | None) -> None:
        if self.result.done():
            return
        if isinstance(exc, OSError):
            self.result.set_exception(exc)
        elif self._reader is not None:
            self.result.set_result(self._reader.end())
        else:
            self.result.cancel()


async def _exchange(
    check: Check,
    address: str,
    port: int,
    server_name: str,
    context: ssl.SSLContext | None,
    timer: ProbeTimer,
    progress: _Progress,
) -> ProbeResult:
    """Connect to an address, send the check's request if it has one, and read the result."""
    request = b""
    reader: ResponseReader | None = None
    if check.kind == "http":
        request = http_probe.request_of(check)
        reader = http_probe.HttpResponseReader(check)
    elif check.kind == "grpc":
        request = grpc_probe.request_of(check)
        reader = grpc_probe.GrpcResponseReader(check)

    progress.reader = reader
    connection = _ProbeConnection(request, reader, progress)
    transport: asyncio.Transport | None = None

    # Connect separately, because a busy server accepts a connection but delays the handshake.
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    sock = await _open_socket(address, port)
    progress.has_connected = True
    if context is not None:
        progress.stage = "negotiating TLS"

    # Connecting has taken one round trip. The request takes another, and TLS up to two.
    round_trips = 2 if context is None else 4
    distance_s = min(round_trips * (loop.time() - began_s), progress.spare_s)
    progress.spare_s -= distance_s
    timer.extend(distance_s)

    try:
        transport, _ = await loop.create_connection(
            lambda: connection,
            sock=sock,
            ssl=context,
            server_hostname=server_name if context is not None else None,
            ssl_handshake_timeout=_HANDSHAKE_S if context else None,
        )
        if reader is None:
            return ProbeResult("passing", f"TCP connect {check.target}: Success")
        return await connection.result
    finally:
        if transport is not None:
            transport.abort()
        # asyncio would log an error that nobody retrieves, including one that is still on its way.
        if not connection.result.cancel() and not connection.result.cancelled():
            connection.result.exception()


async def _open_socket(address: str, port: int) -> socket.socket:
    sock = socket.socket(address_family(address))
    try:
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, (address, port))
    except BaseException:
        sock.close()
        raise
    return sock


def endpoint_of(check: Check) -> Endpoint:
    if check.kind == "http":
        url = urlsplit(check.target)
        is_tls = url.scheme == "https"
        default_port = 443 if is_tls else 80
        return Endpoint(_host_to_dial(url.hostname), url.port or default_port, is_tls)

    host, port = split_host_port(check.target.partition("/")[0])
    return Endpoint(_host_to_dial(host), port, check.tls)


def is_refusal(output: str) -> bool:
    """Return True if the output of a probe says that its target has refused the connection.

    The catalog stores no other sign of that, and agents send the same text.
    """
    return output.endswith(": connection refused while connecting.")


def _host_to_dial(host: str | None) -> str:
    # Programs such as Nomad check the wildcard address that they listen on.
    return "localhost" if not host or host in ("0.0.0.0", "::") else host


def _title(check: Check) -> str:
    """Return the start of a probe's output, which names the kind of check and its target."""
    if check.kind == "http":
        return http_probe.shown(check)
    return f"{'TCP connect' if check.kind == 'tcp' else 'gRPC check'} {check.target}"


def _result_of_timeout(check: Check, timeout_s: float, progress: _Progress) -> ProbeResult:
    reader = progress.reader
    if isinstance(reader, http_probe.HttpResponseReader) and reader.has_error_status:
        return reader.end()  # The target has failed, even though its body is late.

    output = progress.describe(check, f"timed out after {timeout_s:g} s")
    is_silent = not progress.has_connected
    return ProbeResult("critical", output, is_slow=True, is_unreachable=True, is_silent=is_silent)


def _describe_error(error: Exception) -> str:
    if isinstance(error, OSError) and error.errno and not isinstance(error, ssl.SSLError):
        return failure_reason(error)
    if isinstance(error, ConnectionResetError):  # The event loop raises it without a message.
        return "connection closed"
    return str(error)[:500] or type(error).__name__
