"""Keeps a deployed program from running once a later deploy has superseded it.

The deploy writes a ``Confirmation`` to a file before the program's first start, and replaces
the file when it confirms the version again. Nothing stops a program that has no such file.

The program asks the registry for its *standing*: whether a later deploy forbids it to run with this
confirmation. It asks all nodes, because the nearest one may be stale. A stale node cannot invent a
later deploy, so "stop" counts from any node. "Go" counts only from a node that has caught up with
the others (``is_fresh``). A "stop" is final for the confirmation that was asked about, and says
nothing about another one.

A machine that boots from a copy of the disk has the same confirmation. It is kept from running the
program if both its name and its id differ (``is_copy``). If only one differs, it could also be the
confirmed machine, and is stopped only once it has seen the original alive
(``_client.lifecycle.claim``).

The requests also name the volumes and temporary paths that the program has lost. Its unit mounts a
folder at each of them. Linux detaches such a mount if the mount point is deleted outside the unit,
as by ``rsync --delete``, and moves it if the mount point is renamed.
"""

import asyncio
import os
import re
import signal
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

import msgspec

from waypost._apps.run.child import Program, Stop
from waypost._base.decoding import UNDECODABLE
from waypost._base.net.host_names import server_names
from waypost._base.net.host_port import join_host_port
from waypost._base.net.silence import silence_timeout
from waypost._base.os.cache_files import (
    ORIGINAL_FILE,
    SUPERSEDED_FILE,
    replace_cache_file,
    unit_directory,
)
from waypost._base.os.machine_id import machine_id
from waypost._base.os.signals import on_signals
from waypost._base.os.terminal import warn
from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.access.connection_string import (
    ConnectionString,
    parse_connection_string,
)
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.applications import Confirmation, Supersession, short_name
from waypost._base.protocol.native.programs import KILLED_AT_STOP
from waypost._base.protocol.native.standing import (
    LOST_INTERVAL_S,
    REASONS,
    STANDING_INTERVAL_S,
    FailedStart,
    StandingRequest,
    decode_standing,
    is_copy,
    way_back,
)
from waypost._client.link.connection import ClientOrigin, NodeConnection
from waypost._client.link.node_tls import connect_to_node
from waypost._client.link.registry_silence import SILENCE_S
from waypost._client.link.remembered_members import (
    former_members,
    known_addresses,
    learn_from_own_node,
    own_node_addresses,
)
from waypost.errors import WaypostError, with_cause
from waypost.model import Instance

# See proc_pid_mountinfo(5). `os.path.ismount` misses a mount within one file system.
_MOUNT_TABLE: Final = Path("/proc/self/mountinfo")

_ESCAPE: Final = re.compile(rb"\\([0-7]{3})")

# How long a start waits for a node that has caught up. It allows for an election.
START_WAIT_S: Final = 5.0

# The limit for the handshake of TCP, and again for that of TLS. TCP repeats a packet once in it.
CONNECT_S: Final = 2.0

# How long a response may take. After that time, TCP retransmits so rarely that a new connection
# is faster than waiting.
RESPONSE_S: Final = 3.0

# The pause before an unreachable or stale node is asked again. Such an attempt is cheap.
RETRY_S: Final = 0.5

# The pause after a node's refusal, which is longer because it has cost a TLS handshake.
REFUSED_S: Final = 2.0

# The pause before a former member is asked again. Its address may be somebody else's by now.
FORMER_S: Final = 60.0


# How often a stopped program reads its file. A deploy is waiting for it to start.
LOOK_S: Final = 1.0

# Returns the volumes and temporary paths that the program has lost.
LostPaths = Callable[[], tuple[str, ...]]


def lost_paths(folder: Path, paths: Sequence[str]) -> tuple[str, ...]:
    """Return the paths below a folder at which this process sees no usable mount."""
    if not paths:
        return ()

    try:
        is_usable = _mount_points(_MOUNT_TABLE)
    except OSError:
        return ()
    return tuple(path for path in paths if not is_usable.get(os.path.realpath(folder / path)))


def _mount_points(table: Path) -> dict[str, bool]:
    """Read a process's mountinfo, and return whether the source of each mount still exists."""
    points = dict[str, bool]()
    for line in table.read_bytes().splitlines():  # The uppermost mount at a point comes last.
        _, _, _, source, escaped, *_ = line.split(b" ")
        point = os.fsdecode(_ESCAPE.sub(lambda code: bytes([int(code[1], 8)]), escaped))
        points[point] = not source.endswith(b"//deleted")
    return points


class _StopOrder(msgspec.Struct, frozen=True):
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


class _Original(msgspec.Struct, frozen=True):
    """The evidence that this machine is a copy: its program was alive on another one."""

    confirmation: Confirmation
    address: str

    @property
    def text(self) -> str:
        return _copy_text(self.confirmation, f"the original was running at {self.address}")


_CACHE_FILES: Final = {_StopOrder: SUPERSEDED_FILE, _Original: ORIGINAL_FILE}


class _Inquiry:
    """Keeps asking all nodes about one confirmation, for the duration of a ``with`` block."""

    def __init__(
        self, own: Confirmation, server: str, *, wants_fresh: bool, lost_paths: LostPaths = tuple
    ) -> None:
        self._own = own
        self._lost_paths = lost_paths
        self._server = server
        # Whether a start waits for a fresh node's answer, so that the nodes are asked often.
        self._wants_fresh = wants_fresh
        self._tasks: list[asyncio.Task[None]] = []
        self._decided = asyncio.Event()  # Set once any node says "stop", or a fresh node says "go".

        # The latest "stop" of a node, or None if there was none.
        self.order: _StopOrder | None = None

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
        token = _token_of(registry)

        while True:
            connection = NodeConnection(address, ClientOrigin())
            pause_s = RETRY_S
            try:
                await _connect(connection, registry.fingerprint)
                while connection.is_open:
                    lost = self._lost_paths()
                    await self._ask(connection, token, lost)
                    usual_s = LOST_INTERVAL_S if lost else STANDING_INTERVAL_S
                    interval_s = RETRY_S if self._wants_fresh else usual_s
                    await asyncio.wait([connection.closed], timeout=interval_s)
            except OSError:  # This includes a timeout.
                pass
            except (WaypostError, UnicodeError, *UNDECODABLE):
                pause_s = REFUSED_S
            finally:
                connection.abort("closed by this client")

            await asyncio.sleep(FORMER_S if address in former_members(registry) else pause_s)

    async def _ask(self, connection: NodeConnection, token: str, lost: tuple[str, ...]) -> None:
        request = StandingRequest(self._own, self._wants_fresh, token, lost)
        async with asyncio.timeout(RESPONSE_S):
            body = await connection.request(wire.STANDING, wire.encode(request))

        standing = decode_standing(body)
        if standing.supersession is not None:
            self.order = _StopOrder(self._own, standing.supersession)
        if standing.supersession is not None or standing.is_fresh:
            self._decided.set()


def _token_of(registry: ConnectionString) -> str:
    # The request also works without a token, so send one only over TLS.
    return registry.token if registry.fingerprint else ""


async def send_failed_start(path: Path, server: str, failure: FailedStart) -> None:
    """Tell each node once about a failed start. If a node misses it, a loop has further ones."""
    own = _read(path, Confirmation)
    if own is None:
        return

    async def tell(registry: ConnectionString, address: Address) -> None:
        request = StandingRequest(own, token=_token_of(registry), failed_start=failure)
        connection = NodeConnection(address, ClientOrigin())
        try:
            with suppress(OSError, WaypostError, UnicodeError, *UNDECODABLE):
                async with silence_timeout(SILENCE_S) as silence:  # The next start is waiting.
                    await _connect(connection, registry.fingerprint)
                    silence.heard()
                    await connection.request(wire.STANDING, wire.encode(request))
        finally:
            connection.abort("closed by this client")

    with suppress(WaypostError):  # The start has already warned about an invalid address.
        registry = parse_connection_string(server)
        await asyncio.gather(*(tell(registry, each) for each in set(known_addresses(registry))))


async def _connect(connection: NodeConnection, fingerprint: str) -> None:
    """Connect to a node and verify it. There is no HELLO, because that may need a valid token."""
    address = connection.address
    hosts = await server_names().resolve(address.host)

    async with silence_timeout(CONNECT_S) as silence:
        await connect_to_node(connection, hosts, address.port, fingerprint, silence.heard)


async def may_start(path: Path, server: str, *, is_job: bool) -> bool:
    """Return True once the program may start, or False if it is a job that must skip this run.

    A superseded service or worker waits until its confirmation changes. It keeps asking, so that
    the nodes can report it. One on a copy of its machine waits too, and needs no registry for that.
    """
    await learn_from_own_node(server)

    while True:
        own = _read(path, Confirmation)
        if own is None:
            return True

        if why := _why_copy(own):
            warn(why)
            if is_job:
                return False

            while _read(path, Confirmation) == own and _why_copy(own):  # noqa: ASYNC110
                await asyncio.sleep(LOOK_S)
            continue

        with _Inquiry(own, server, wants_fresh=True) as inquiry:
            await inquiry.wait(START_WAIT_S)
            if _read(path, Confirmation) != own:  # A deploy has changed the file meanwhile.
                continue

            order = inquiry.order or _remembered(_StopOrder, own)
            if order is None:  # The program also starts if no node has responded.
                return True

            _remember(order)
            warn(order.text)
            if is_job:
                return False

            while _read(path, Confirmation) == own:  # noqa: ASYNC110  (a file has no event)
                await asyncio.sleep(LOOK_S)


def _why_copy(own: Confirmation) -> str:
    """Return the message for a machine that is known to be a copy of the confirmed one, or ""."""
    if is_copy(own, _own_name(), machine_id()):
        return _copy_text(own, "both its name and its machine id differ")

    original = _remembered(_Original, own)
    return original.text if original is not None and _differs_from(own) else ""


def _copy_text(own: Confirmation, evidence: str) -> str:
    return (
        f"{own.program} {own.version} must not run here, because this machine is a copy of "
        f"{own.machine}: {evidence}. To use this machine, deploy with it in --ssh."
    )


def _differs_from(own: Confirmation) -> bool:
    """Return True if this machine's name or its known id is not that of a confirmation."""
    ids = {own.machine_id, machine_id()} - {""}
    return _own_name() != own.machine or len(ids) > 1


def _own_name() -> str:
    return short_name(socket.gethostname())


def confirmed_host(path: Path | None) -> str:
    """Return the host name for a program's runs. A renamed host keeps its confirmed name."""
    own = None if path is None else _read(path, Confirmation)
    if own is None or own.machine == _own_name():
        return socket.gethostname()
    return own.machine


async def _until_superseded(path: Path, server: str, lost_paths: LostPaths) -> _StopOrder:
    """Wait until a node orders the stop of the confirmation in the file, and return that order.

    Whenever a deploy replaces the file, the inquiry starts again with the new confirmation.
    """
    while True:
        own = _read(path, Confirmation)
        if own is None:
            await asyncio.sleep(STANDING_INTERVAL_S)
            continue

        with _Inquiry(own, server, wants_fresh=False, lost_paths=lost_paths) as inquiry:
            while _read(path, Confirmation) == own:
                if inquiry.order is not None:
                    return inquiry.order
                await inquiry.wait(STANDING_INTERVAL_S)


class StandingGuard:
    """Stops a running service or worker as SIGTERM does, once it is superseded or a known copy.

    Its requests also tell the nodes which paths the program has lost.

    A deploy often stops the same program through systemd at about the same time. A second stop
    signal would skip the drain, so the order and the first signal together count as one.
    """

    def __init__(
        self, path: Path, server: str, stop_s: float, lost_paths: LostPaths = tuple
    ) -> None:
        self._path = path
        self._server = server
        self._stop_s = stop_s  # How long the program may take to stop before it is killed.
        self._lost_paths = lost_paths
        # The reasons to stop the program, of which the first one counts.
        self._reasons = asyncio.Queue[_StopOrder | _Original]()
        self._is_stopping = False  # Whether this guard has begun to stop the program.
        self._has_signal = False  # Whether a stop signal has arrived.

    def watch_under_systemd(self, program: Program, stop: Stop) -> Stop:
        """Act like ``watch``, and also kill the program if systemd finds its stop overdue."""
        # systemd sends SIGABRT when a stop exceeds the unit's timeout. A timer in this process
        # could be too early, because a later deploy may have raised that timeout.
        on_signals([signal.SIGABRT], lambda _: kill_overdue(program))
        return self.watch(program, stop)

    def watch(self, program: Program, stop: Stop) -> Stop:
        """Start asking, and return the handler for the stop signals."""
        asking = asyncio.create_task(self._await_order())
        stopping = asyncio.create_task(self._stop_for_reason(program, stop))
        program.ended.add_done_callback(lambda _: asking.cancel())
        program.ended.add_done_callback(lambda _: stopping.cancel())

        def on_signal(number: int) -> None:
            is_same_request = self._is_stopping and not self._has_signal
            self._has_signal = True
            if not is_same_request:
                stop(number)

        return on_signal

    def note_original(self, instance: Instance) -> None:
        """Stop the program because another machine runs it, unless this is the confirmed one."""
        own = _read(self._path, Confirmation)
        if own is not None and _differs_from(own):
            original = _Original(own, join_host_port(instance.host, instance.port))
            _remember(original)
            self._reasons.put_nowait(original)

    async def _await_order(self) -> None:
        order = await _until_superseded(self._path, self._server, self._lost_paths)
        _remember(order)
        self._reasons.put_nowait(order)

    async def _stop_for_reason(self, program: Program, stop: Stop) -> None:
        reason = await self._reasons.get()
        if self._has_signal:
            return

        self._is_stopping = True
        warn(reason.text)
        stop(signal.SIGTERM)

        await asyncio.sleep(self._stop_s)  # systemd's timeout applies only to its own stops.
        kill_overdue(program)


def kill_overdue(program: Program) -> None:
    """Kill a program that has had its time to stop, and keep the reason for its run."""
    program.why_killed = KILLED_AT_STOP
    program.kill()
    warn(f"The program {program.why_killed}.")


def _read[T](path: Path, kind: type[T]) -> T | None:
    """Return the content of a JSON file, or None if it is missing or unreadable."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (OSError, *UNDECODABLE):
        return None


def _cache_file(kind: type[_StopOrder | _Original]) -> Path | None:
    """Return the file that keeps the latest reason of one kind for the next start."""
    directory = unit_directory()
    return directory / _CACHE_FILES[kind] if directory else None


def _remember(reason: _StopOrder | _Original) -> None:
    if file := _cache_file(type(reason)):
        with suppress(OSError):
            replace_cache_file(file, msgspec.json.encode(reason))


def _remembered[Reason: (_StopOrder, _Original)](
    kind: type[Reason], own: Confirmation
) -> Reason | None:
    """Return the reason in the cache file if it is about this confirmation, or else None."""
    file = _cache_file(kind)
    if file is None:
        return None

    reason = _read(file, kind)
    if reason is None or reason.confirmation != own:
        return None
    return reason
