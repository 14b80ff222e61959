"""Keep a deployed program from running once a later deploy has superseded it.

The deploy writes a ``Confirmation`` to a file when it accepts the program's version, and replaces
the file when it confirms the version again. Nothing stops a program that has no such file.

The program asks the registry for its *standing*: whether a later deploy forbids it to run with this
confirmation. It asks all nodes, because the nearest one may be stale. A stale node cannot invent a
later deploy, so "stop" counts from any node. "Go" counts only from a *fresh* node, which has caught
up with the others. A "stop" is called a *verdict*. It is final for the confirmation that was asked
about, and says nothing about another one.
"""

import asyncio
import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import Final, Self, TypeVar

import msgspec

from waypost._client.link.connection import ClientOrigin, NodeConnection
from waypost._client.link.node_tls import connect_to_node
from waypost._client.link.own_node import learn_from_own_node, own_node_addresses
from waypost._client.link.remembered_members import known_addresses
from waypost._net.host_names import server_names
from waypost._os.cache_files import replace_cache_file
from waypost._os.signals import on_signals
from waypost._os.terminal import warn
from waypost._protocol.access.addresses import Address
from waypost._protocol.access.connection_string import ConnectionString, parse_connection_string
from waypost._protocol.native import wire
from waypost._protocol.native.applications import Confirmation, Supersession
from waypost._protocol.native.programs import KILLED_AT_STOP
from waypost._protocol.native.standing import (
    REASONS,
    STANDING_INTERVAL_S,
    StandingRequest,
    decode_standing,
    way_back,
)
from waypost._supervisor.child import Program, Stop
from waypost.errors import WaypostError, with_cause

START_WAIT_S: Final = 5.0
"""How long a start waits for a node that has caught up. It allows for an election."""
CONNECT_S: Final = 2.0
"""How long a node may take to accept a connection. TCP repeats its attempt once in that time."""
RESPONSE_S: Final = 3.0
"""How long a handshake or a response may take.

After that time, TCP retransmits so rarely that a new connection is faster than waiting.
"""
RETRY_S: Final = 0.5
"""The pause before an unreachable or stale node is asked again. Such an attempt is cheap."""
REFUSED_S: Final = 2.0
"""The pause after a node's refusal, which is longer because it has cost a TLS handshake."""
LOOK_S: Final = 1.0
"""How often a stopped program reads its file. A deploy is waiting for it to start."""

_T = TypeVar("_T")


class _Verdict(msgspec.Struct, frozen=True):
    """A node's statement that a program must stop."""

    confirmation: Confirmation
    supersession: Supersession

    @property
    def text(self) -> str:
        own = self.confirmation
        fix = way_back(own.machine)
        if self.supersession == "replaced":  # The deploy usually stops this version a moment later.
            fix = "If that deploy was interrupted, repeat it."

        why = REASONS[self.supersession]
        return f"{own.program} {own.version} must not run on {own.machine}, because {why}. {fix}"


class _Inquiry:
    """Keeps asking all nodes about one confirmation, for the duration of a ``with`` block."""

    def __init__(self, own: Confirmation, server: str, *, wants_fresh: bool) -> None:
        self._own = own
        self._server = server
        self._wants_fresh = wants_fresh
        """Whether a start waits for a fresh node's answer, so that the nodes are asked often."""
        self._tasks: list[asyncio.Task[None]] = []
        self._decided = asyncio.Event()
        """Set once any node has said "stop", or a fresh node has said "go"."""
        self.verdict: _Verdict | None = None
        """The latest "stop" of a node, or None if there was none."""

    def __enter__(self) -> Self:
        try:
            registry = parse_connection_string(self._server)
        except WaypostError as error:
            warn(with_cause("Cannot ask the registry whether this program may run", error))
            return self

        self._tasks.append(asyncio.create_task(self._ask_known_nodes(registry)))
        return self

    def __exit__(self, *_: object) -> None:
        for task in self._tasks:
            task.cancel()

    async def wait(self, timeout_s: float) -> None:
        """Wait until any node says "stop", or a fresh node says "go", or the time is over.

        Afterwards, the inquiry no longer needs a fresh node, and asks the nodes less often.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._decided.wait()
        self._wants_fresh = False

    async def _ask_known_nodes(self, registry: ConnectionString) -> None:
        """Ask each node, including those of which the program's other clients learn meanwhile."""
        # A program that has not run for long may know no node that still exists.
        own_node = own_node_addresses(registry) if self._wants_fresh else []

        asked = set[Address]()
        while True:
            for address in *known_addresses(registry), *own_node:
                if address not in asked:
                    asked.add(address)
                    self._tasks.append(asyncio.create_task(self._keep_asking(registry, address)))
            await asyncio.sleep(STANDING_INTERVAL_S)

    async def _keep_asking(self, registry: ConnectionString, address: Address) -> None:
        # The request also works without a token, so send one only over TLS.
        token = registry.token if registry.fingerprint else ""

        while True:
            connection = NodeConnection(address, ClientOrigin())
            pause_s = RETRY_S
            try:
                await _connect(connection, registry.fingerprint)
                while connection.is_open:
                    await self._ask(connection, token)
                    interval_s = RETRY_S if self._wants_fresh else STANDING_INTERVAL_S
                    await asyncio.wait([connection.closed], timeout=interval_s)
            except OSError:  # This includes a timeout.
                pass
            except (WaypostError, UnicodeError, msgspec.MsgspecError):
                pause_s = REFUSED_S
            finally:
                connection.abort("closed by this client")

            await asyncio.sleep(pause_s)

    async def _ask(self, connection: NodeConnection, token: str) -> None:
        request = StandingRequest(self._own, self._wants_fresh, token)
        async with asyncio.timeout(RESPONSE_S):
            body = await connection.request(wire.STANDING, wire.encode(request))

        standing = decode_standing(body)
        if standing.supersession is not None:
            self.verdict = _Verdict(self._own, standing.supersession)
        if standing.supersession is not None or standing.is_fresh:
            self._decided.set()


async def _connect(connection: NodeConnection, fingerprint: str) -> None:
    """Connect to a node and verify it. There is no HELLO, because that may need a valid token."""
    address = connection.address
    hosts = await server_names().resolve(address.host)

    def allow_for_handshake() -> None:
        """Replace the timeout for connecting with the timeout for the handshake."""
        if not limit.expired():
            limit.reschedule(asyncio.get_running_loop().time() + RESPONSE_S)

    async with asyncio.timeout(CONNECT_S) as limit:
        await connect_to_node(connection, hosts, address.port, fingerprint, allow_for_handshake)


async def may_start(path: Path, server: str, *, is_job: bool) -> bool:
    """Return True once the program may start, or False if it is a job that must skip this run.

    A superseded service or worker waits until its confirmation changes. It keeps asking, so that
    the nodes can report it.
    """
    await learn_from_own_node(server)

    while True:
        own = _read(path, Confirmation)
        if own is None:
            return True

        with _Inquiry(own, server, wants_fresh=True) as inquiry:
            await inquiry.wait(START_WAIT_S)
            if _read(path, Confirmation) != own:  # A deploy has changed the file meanwhile.
                continue

            verdict = inquiry.verdict or _remembered(own)
            if verdict is None:  # The program also starts if no node has responded.
                return True

            _remember(verdict)
            warn(verdict.text)
            if is_job:
                return False

            while _read(path, Confirmation) == own:  # noqa: ASYNC110  (a file has no event)
                await asyncio.sleep(LOOK_S)


async def _until_superseded(path: Path, server: str) -> _Verdict:
    """Wait for a verdict against the confirmation in the file, and return it.

    Whenever a deploy replaces the file, the inquiry starts again with the new confirmation.
    """
    while True:
        own = _read(path, Confirmation)
        if own is None:
            await asyncio.sleep(STANDING_INTERVAL_S)
            continue

        with _Inquiry(own, server, wants_fresh=False) as inquiry:
            while _read(path, Confirmation) == own:
                if inquiry.verdict is not None:
                    return inquiry.verdict
                await inquiry.wait(STANDING_INTERVAL_S)


class StandingGuard:
    """Stops a running service or worker as SIGTERM does, once it is superseded.

    A deploy often stops the same program through systemd at about the same time. A second stop
    signal would skip the drain, so the verdict and the first signal together count as one.
    """

    def __init__(self, path: Path, server: str, stop_s: float) -> None:
        """Store the settings. The program is killed if it takes more than ``stop_s`` to stop."""
        self._path = path
        self._server = server
        self._stop_s = stop_s
        self._is_superseded = False
        """Whether this guard has begun to stop the program because of a verdict."""
        self._has_signal = False
        """Whether a stop signal has arrived."""

    def watch_under_systemd(self, program: Program, stop: Stop) -> Stop:
        """Act like ``watch``, and also kill the program if systemd finds its stop overdue."""
        # systemd sends SIGABRT when a stop exceeds the unit's timeout. A timer in this process
        # could be too early, because a later deploy may have raised that timeout.
        on_signals([signal.SIGABRT], lambda _: kill_overdue(program))
        return self.watch(program, stop)

    def watch(self, program: Program, stop: Stop) -> Stop:
        """Start asking, and return the handler for the stop signals."""
        task = asyncio.create_task(self._stop_when_superseded(program, stop))
        program.ended.add_done_callback(lambda _: task.cancel())

        def on_signal(number: int) -> None:
            is_same_request = self._is_superseded and not self._has_signal
            self._has_signal = True
            if not is_same_request:
                stop(number)

        return on_signal

    async def _stop_when_superseded(self, program: Program, stop: Stop) -> None:
        verdict = await _until_superseded(self._path, self._server)
        _remember(verdict)
        if self._has_signal:
            return

        self._is_superseded = True
        warn(verdict.text)
        stop(signal.SIGTERM)

        await asyncio.sleep(self._stop_s)  # systemd's timeout applies only to its own stops.
        kill_overdue(program)


def kill_overdue(program: Program) -> None:
    """Kill a program that has had its time to stop, and keep the reason for its record."""
    program.why_killed = KILLED_AT_STOP
    program.kill()
    warn(f"The program {program.why_killed}.")


def _read(path: Path, kind: type[_T]) -> _T | None:
    """Return the content of a JSON file, or None if it is missing or unreadable."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (OSError, UnicodeDecodeError, msgspec.MsgspecError):
        return None


def _verdict_file() -> Path | None:
    """Return the file that keeps the latest verdict for a restart during an outage."""
    # systemd sets the variable, which may list several directories.
    directory = os.environ.get("CACHE_DIRECTORY", "").partition(os.pathsep)[0]
    return Path(directory, "superseded.json") if directory else None


def _remember(verdict: _Verdict) -> None:
    if file := _verdict_file():
        with suppress(OSError):
            replace_cache_file(file, msgspec.json.encode(verdict))


def _remembered(own: Confirmation) -> _Verdict | None:
    """Return the verdict in the cache file if it is about this confirmation, or else None."""
    file = _verdict_file()
    if file is None:
        return None

    verdict = _read(file, _Verdict)
    if verdict is None or verdict.confirmation != own:
        return None
    return verdict
