"""``waypost doctor``: whether this machine suits a node, and whether a cluster's members agree.

Each check measures what a node depends on, and judges it by what the node promises with it: a
commit waits for an fsync, an election for a scheduler that lets the node run.
"""

import asyncio
import contextlib
import os
import shutil
import ssl
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Literal

import click
import msgspec

from waypost._cli import exits, output
from waypost._cli.options import json_option
from waypost._cli.port_holder import bind_error, find_holder
from waypost._client.connect import ADDRESS_VARIABLE
from waypost._client.connection import ClientOrigin, Connection, open_connection
from waypost._client.extras import require_server
from waypost._protocol import wire
from waypost._protocol.addresses import Address, parse_addresses
from waypost._protocol.connection_string import ConnectionString, parse_connection_string
from waypost._protocol.identities import WARN_OF_END_MS
from waypost._protocol.wire import ClusterRequest, ClusterState, NodeStatus
from waypost._server.transport.operator_socket import (
    find_operator_connection_string,
    operator_connection_string,
)
from waypost.errors import Unauthenticated, WaypostError

FSYNC_GOOD_MS: Final = 10.0
"""The 99th percentile that a disk should keep under; etcd asks the same of its disks."""
FSYNC_BAD_MS: Final = 150.0
"""The election timeout."""
FSYNCS: Final = 100
FSYNC_BYTES: Final = 4096
STALL_GOOD_MS: Final = 50.0
"""A third of the election timeout: a node that is late by more loses leadership now and then."""
FREE_BAD: Final = 256 << 20
"""Sixteen files of the log."""
FREE_POOR: Final = 2 << 30
FILES_BAD: Final = 1_024
FILES_POOR: Final = 65_536
TIMEOUT_S: Final = 2.0
SLOW_MS: Final = 50.0
"""A third of the election timeout.  A heartbeat that takes longer may come too late."""
CONTACT_TIMEOUT_MS: Final = 2_000
CLOCK_POOR_S: Final = 60
CLOCK_BAD_S: Final = 86_400
"""A certificate for HTTPS is valid from so long before it was made."""
_NAPS: Final = 50
_NAP_S: Final = 0.005
_VOLATILE: Final = ("tmpfs", "ramfs")
_STYLES: Final = {"good": "green", "note": "cyan", "poor": "yellow", "bad": "red"}

State = Literal["good", "note", "poor", "bad"]
"""``note`` is worth knowing; ``poor`` works, and will cause trouble; ``bad`` must be mended."""


class Finding(msgspec.Struct, frozen=True):
    """What a check found, and what to do about it."""

    check: str
    state: State
    what: str
    remedy: str = ""
    """The next step; empty if there is nothing to do."""


@click.command(short_help="Check this machine and a cluster.")
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Where a node keeps its data, or is to keep it: measure that disk.",
)
@click.option(
    "--cluster",
    "members",
    metavar="A=H:P,B=H:P | H:P",
    help="Ask these members, and those that they name.",
)
@click.option("--port", default=8300, show_default=True, help="The native port of a node here.")
@click.option("--http-port", default=8500, show_default=True, help="The HTTP port of a node here.")
@click.option("--dns-port", default=8600, show_default=True, help="The DNS port of a node here.")
@json_option
def doctor(
    data_dir: Path | None, members: str | None, port: int, http_port: int, dns_port: int
) -> int:
    """Check this machine, a data directory and a cluster, and say what should be done.

    \b
    Exit codes: 0 nothing must be done, 5 something must be.
    """
    if data_dir is not None:
        require_server()
    ports = {"native port": port, "HTTP port": http_port, "DNS port": dns_port}
    found = [*check_clock(), check_files()]
    found += [check_port(name, number) for name, number in ports.items()]
    if data_dir is not None:
        found += [*check_disk(data_dir), check_data(data_dir)]
    registry = _registry(data_dir)
    if members is None and registry is not None and registry.token:
        members = ",".join(map(str, registry.addresses))
    if members is not None:
        found += asyncio.run(check_members(parse_members(members), registry))
    is_bad = any(each.state == "bad" for each in found)
    if output.is_for_people():
        rows = [
            (each.check, output.styled(each.state, _STYLES[each.state]), each.what)
            for each in found
        ]
        remedies = [f"{each.check}: {each.remedy}" for each in found if each.remedy]
        output.print_table(("CHECK", "", "FOUND"), rows, *remedies)
    else:
        output.print_json({"well": not is_bad, "findings": found})
    return exits.NOT_AS_WANTED if is_bad else exits.OK


def _registry(data_dir: Path | None) -> ConnectionString | None:
    """Ask with the token in $WAYPOST, or else as the operator of the node on this machine."""
    with contextlib.suppress(OSError):
        connection_string = os.environ.get(ADDRESS_VARIABLE)
        if connection_string := connection_string or (
            operator_connection_string(data_dir) if data_dir else find_operator_connection_string()
        ):
            return parse_connection_string(connection_string)
    return None


# This machine


def check_clock() -> list[Finding]:
    """Whether time passes evenly for this process."""
    stalls: list[float] = []
    for _ in range(_NAPS):
        began = time.monotonic()
        time.sleep(_NAP_S)
        stalls.append((time.monotonic() - began - _NAP_S) * 1000)
    worst = max(stalls)
    utc = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime())
    clock = f"{utc} UTC; for people and HTTPS: nodes never compare their clocks"
    if worst < STALL_GOOD_MS:
        scheduling = Finding("scheduling", "good", f"late by {worst:.1f} ms at most")
    else:
        scheduling = Finding(
            "scheduling",
            "poor",
            f"late by {worst:.1f} ms, and {STALL_GOOD_MS:g} ms is too late for an election",
            "give this machine more CPU, or fewer programs beside the node",
        )
    return [Finding("clock", "note", clock), scheduling]


def check_files() -> Finding:
    """How many files, and so connections, a registry may have open: it asks for all it can get."""
    try:
        import resource
    except ImportError:  # Windows
        return Finding("open files", "note", "this system does not report a limit")
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if most == resource.RLIM_INFINITY:
        return Finding("open files", "good", "no limit")
    limit = f"{most} for a process"
    if most >= FILES_POOR:
        return Finding("open files", "good", limit)
    remedy = f"LimitNOFILE={FILES_POOR} in the unit of systemd, or as root ulimit -n {FILES_POOR}"
    text = f"{limit}: as many connections, and each client has one"
    return Finding("open files", "bad" if most < FILES_BAD else "poor", text, remedy)


def check_port(name: str, port: int) -> Finding:
    """Whether a port can be listened on, or who does."""
    error = bind_error("127.0.0.1", port)
    if error is None:
        return Finding(name, "good", f"port {port} is free")
    if isinstance(error, PermissionError):
        remedy = "choose a port from 1024 on"
        return Finding(name, "bad", f"port {port} needs privileges", remedy)
    holder = find_holder(port)
    if holder is not None and "waypost" in holder.command:
        return Finding(name, "note", f"port {port} is held by a registry: {holder}")
    remedy = "stop that, or choose another port"
    return Finding(name, "bad", f"port {port} is held by {holder or 'another process'}", remedy)


def check_disk(directory: Path) -> list[Finding]:
    """How fast the disk under a data directory syncs, and how much room it has."""
    there = directory.absolute()
    while not there.is_dir():  # it would be made there
        there = there.parent
    found = [_check_room(there)]
    kind = file_system_of(there)
    if kind in _VOLATILE:
        found.append(
            Finding(
                "disk",
                "bad",
                f"{there} is a {kind}: nothing there survives a restart of the machine",
                "put the data directory on a disk",
            )
        )
    try:
        return [*found, judge_fsyncs(time_fsyncs(there))]
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        remedy = "let the user that runs the node write there"
        return [*found, Finding("fsync", "bad", f"{there}: {reason}", remedy)]


def _check_room(directory: Path) -> Finding:
    free = shutil.disk_usage(directory).free
    text = f"{free / (1 << 30):.1f} GiB free"
    if free >= FREE_POOR:
        return Finding("space", "good", text)
    remedy = "free some space: a node whose disk is full takes no more writes"
    return Finding("space", "bad" if free < FREE_BAD else "poor", text, remedy)


def judge_fsyncs(took: list[float]) -> Finding:
    """Judge a disk by what its syncs took, in milliseconds, ascending."""
    half, most = took[len(took) // 2], took[int(0.99 * len(took))]
    text = f"p50 {half:.2f} ms, p99 {most:.2f} ms"
    if most <= FSYNC_GOOD_MS:
        return Finding("fsync", "good", text)
    remedy = "use a local SSD, and keep other programs' heavy writes off it"
    if half > FSYNC_BAD_MS:
        return Finding("fsync", "bad", f"{text}: no leader can keep its place", remedy)
    text += f"; above {FSYNC_GOOD_MS:g} ms writes wait, and a leader may lose its place"
    return Finding("fsync", "poor", text, remedy)


def time_fsyncs(directory: Path) -> list[float]:
    """Milliseconds of so many small writes with a sync each, ascending."""
    path = directory / f".waypost-doctor-{os.getpid()}"
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    took: list[float] = []
    try:
        path.unlink()
        block = os.urandom(FSYNC_BYTES)
        os.pwrite(file, bytes(FSYNC_BYTES * FSYNCS), 0)
        os.fsync(file)
        for turn in range(FSYNCS):
            began = time.perf_counter()
            os.pwrite(file, block, turn * FSYNC_BYTES)
            os.fdatasync(file)
            took.append((time.perf_counter() - began) * 1000)
    finally:
        os.close(file)
    return sorted(took)


def file_system_of(path: Path, mounts: Path = Path("/proc/mounts")) -> str:
    """The kind of file system that a path is on; empty where the system does not tell."""
    try:
        lines = mounts.read_text().splitlines()
    except OSError:
        return ""
    where = path.resolve()
    best, kind = -1, ""
    for line in lines:
        fields = line.split()
        mount = Path(fields[1].replace("\\040", " "))
        if where.is_relative_to(mount) and len(mount.parts) >= best:
            best, kind = len(mount.parts), fields[2]
    return kind


def check_data(directory: Path) -> Finding:
    """What is in a data directory, if there is one yet."""
    from waypost._server.cluster.inspection import inspect_directory

    if not directory.is_dir() or not any(directory.iterdir()):
        return Finding("data", "note", f"{directory} is empty: a node would begin there")
    try:
        found = inspect_directory(directory).directory
    except WaypostError as error:
        return Finding("data", "bad", error.message, "name the data directory of a node")
    contents = found.contents
    holds = "nothing that can be read" if contents is None else f"{contents.instances} instances"
    text = f"{holds}; log up to {found.last}"
    if found.in_use_by:
        text += f"; process {found.in_use_by} runs on it"
    if contents is None or found.is_suspect or found.unreadable:
        return Finding(
            "data",
            "bad",
            f"{text}; {'; '.join(found.damage)}",
            "in a cluster the node mends it from the others; alone, restore a backup: "
            "'waypost snapshot inspect' says more",
        )
    if found.damage:
        return Finding("data", "note", f"{text}; {'; '.join(found.damage)}")
    return Finding("data", "good", text)


# The members of a cluster


class Seen(msgspec.Struct, frozen=True):
    """What one member answered, or why it did not."""

    name: str
    address: str
    status: NodeStatus | None = None
    cluster: ClusterState | None = None
    ms: float = 0.0
    unready_reason: str = ""
    security: tuple[Finding, ...] = ()


def parse_members(text: str) -> dict[str, Address]:
    """Read ``a=host:port,b=host:port`` or ``host:port,...``: addresses by name."""
    found: dict[str, Address] = {}
    for part in text.split(","):
        name, equals, address = part.strip().partition("=")
        (one,) = parse_addresses(address if equals else name)
        found[name if equals else str(one)] = one
    return found


async def check_members(
    members: dict[str, Address], registry: ConnectionString | None = None
) -> list[Finding]:
    """Ask these members, and those that they name."""
    seen = await asyncio.gather(
        *(look(name, address, registry) for name, address in members.items())
    )
    known = set(map(str, members.values()))
    named = {
        member.address: member.name
        for each in seen
        for member in (each.cluster.members if each.cluster else ())
        if member.address and member.address not in known
    }
    others = (look(name, parse_addresses(address)[0], registry) for address, name in named.items())
    seen += await asyncio.gather(*others)
    warned = [
        Finding(f"member {each.name}", "poor", *text.rpartition(": ")[::2])
        for each in seen
        for text in (each.status.warnings if each.status else ())
    ]
    security = dict.fromkeys(finding for each in seen for finding in each.security)
    return [*map(_judge_one, seen), *warned, *security, *judge_together(seen)]


async def look(name: str, address: Address, registry: ConnectionString | None) -> Seen:
    """Ask one member how it is, and how it sees the others."""
    try:
        connection = await open_connection(address, TIMEOUT_S, ClientOrigin(registry))
    except Unauthenticated as error:
        token = Finding("token", "bad", error.message, "set $WAYPOST to a line of 'waypost allow'")
        return Seen(name, str(address), unready_reason="it refuses this client", security=(token,))
    except WaypostError as error:
        return Seen(name, str(address), unready_reason=error.message)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            began = time.perf_counter()
            status = wire.decode_status(await connection.request(wire.STATUS))
            ms = (time.perf_counter() - began) * 1000
            security = await _check_security(connection, status, registry)
            try:
                body = await connection.request(wire.CLUSTER, wire.encode(ClusterRequest("status")))
                cluster = wire.decode_cluster_state(body)
            except WaypostError:
                cluster = None  # it is alone, or nobody leads who could say
    except TimeoutError:
        return Seen(name, str(address), unready_reason=f"no answer within {TIMEOUT_S:g} s")
    except (WaypostError, msgspec.MsgspecError) as error:
        return Seen(name, str(address), unready_reason=str(error))
    finally:
        connection.abort("it has answered")
    return Seen(status.node, str(address), status, cluster, ms, security=tuple(security))


async def _check_security(
    connection: Connection, status: NodeStatus, registry: ConnectionString | None
) -> list[Finding]:
    """The clock and the certificate of a member, and the token that it was asked with."""
    if status.mode == "open" and not status.https_port:
        return []
    found = [judge_clock(status.node, status.wall_ms / 1000 - time.time())]
    left_ms = connection.welcome.token_left_ms
    if 0 < left_ms < WARN_OF_END_MS:
        text = f"it ends in {left_ms / 3_600_000:.0f} h"
        found.append(Finding("token", "poor", text, "'waypost rotate' makes a new one"))
    elif registry is not None and registry.token:
        found.append(Finding("token", "good", "it is accepted"))
    if status.https_port:
        own = wire.decode_bytes(await connection.request(wire.CERTIFICATE)).decode()
        tls = ssl.create_default_context(cadata=None if status.has_users_certificate else own)
        tls.check_hostname = not status.has_users_certificate  # its clients may use another name
        found.append(await _check_https(connection.address.host, status, tls))
    return found


def judge_clock(name: str, ahead_s: float) -> Finding:
    """Judge how far the clock of a member is from this machine's."""
    check = f"clock of {name}"
    if abs(ahead_s) < CLOCK_POOR_S:
        return Finding(check, "good", "the same as here")
    text = f"{abs(ahead_s):,.0f} s {'ahead of' if ahead_s > 0 else 'behind'} this machine's"
    remedy = "set both by NTP: the audit trail shows it, and clients of HTTPS compare dates"
    return Finding(check, "poor" if abs(ahead_s) < CLOCK_BAD_S else "bad", text, remedy)


async def _check_https(host: str, status: NodeStatus, tls: ssl.SSLContext) -> Finding:
    check = f"certificate of {status.node}"
    try:
        _, writer = await asyncio.open_connection(host, status.https_port, ssl=tls)
    except ssl.SSLCertVerificationError as error:
        remedy = "look at the clocks, at --public-name, and at the files of --tls-cert"
        return Finding(check, "bad", error.verify_message, remedy)
    except OSError as error:
        return Finding(check, "bad", str(error), f"open the way to port {status.https_port}")
    until = writer.get_extra_info("peercert")["notAfter"]
    writer.transport.abort()
    return Finding(check, "good", f"valid until {until}")


def _judge_one(seen: Seen) -> Finding:
    name = f"member {seen.name}"
    status = seen.status
    if status is None:
        remedy = "start it, or open the way to its port; if it is gone, replace it"
        return Finding(name, "bad", f"{seen.address}: {seen.unready_reason}", remedy)
    text = (
        f"{seen.address}: {status.role}, version {status.version}, revision {status.revision}, "
        f"answers in {seen.ms:.1f} ms"
    )
    if seen.ms > SLOW_MS:
        remedy = (
            "keep the members within 50 ms of each other: they start an election when they have "
            "not heard from their leader for 150 ms"
        )
        return Finding(name, "poor", text, remedy)
    return Finding(name, "good", text)


def judge_together(seen: Sequence[Seen]) -> list[Finding]:
    """Whether the answers of the members fit together."""
    up = {each.name: each.status for each in seen if each.status is not None}
    if not up:
        return []

    def compare(what: str, state: State, remedy: str) -> Finding:
        values = {name: str(getattr(status, what)) for name, status in up.items()}
        if len(set(values.values())) == 1:
            return Finding(what, "good", next(iter(values.values())) or "none")
        text = ", ".join(f"{name} says {value or 'nobody'}" for name, value in values.items())
        return Finding(what, state, text, remedy)

    found = [
        compare("cluster", "bad", "they are not one cluster"),
        compare("version", "poor", "upgrade the older ones"),
        compare("epoch", "poor", "wait; one is catching up"),
    ]
    if any(status.leader for status in up.values()):
        found.append(compare("leader", "poor", "ask again; if it stays, look at the network"))
    else:
        remedy = "start the members that are down; 'waypost cluster recover' if they are lost"
        found.append(Finding("leader", "bad", "nobody leads: no writes are taken", remedy))
    for name, status in up.items():
        if not status.writable:  # an older node looks at its disk alone, and does not say why
            unready_reason = status.unready_reason or f"{name} takes no writes"
            remedy = "see that a majority is up and reached, and that there is room on its disk"
            found.append(Finding(f"writes at {name}", "bad", unready_reason, remedy))
    return found + _check_contacts([each.cluster for each in seen if each.cluster is not None])


def _check_contacts(states: Sequence[ClusterState]) -> list[Finding]:
    """Which members have not heard each other lately."""
    found: list[Finding] = []
    for state in states:
        away = [
            member.name
            for member in state.members
            if member.votes
            and member.name != state.node
            and not 0 <= member.last_contact_ms <= CONTACT_TIMEOUT_MS
        ]
        if away:
            text = f"{state.node} does not hear {', '.join(away)}"
            remedy = "open the native port between them, both ways"
            found.append(Finding("between members", "bad", text, remedy))
    if states and not found:
        nodes = ", ".join(state.node for state in states)
        found.append(Finding("between members", "good", f"{nodes} hears all of the others"))
    return found
