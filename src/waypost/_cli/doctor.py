"""The ``waypost doctor`` command, which checks a machine and the health of a cluster.

The thresholds follow from the consensus protocol. Every commit waits for an fsync, and a leader
that is not scheduled in time misses its heartbeats and triggers an election.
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
from waypost._cli.bundle import write_bundle
from waypost._cli.options import SERVER_DEFAULT, json_option, secret_file_option, with_secret
from waypost._cli.secret_output import require_writable
from waypost._client.link.connection import ClientOrigin, NodeConnection, open_connection
from waypost._client.settings.extras import require_server
from waypost._connection_files import ADDRESS_VARIABLE
from waypost._consensus.storage.files import open_file, sync_file, write_at
from waypost._net.host_names import server_names, try_each
from waypost._os.terminal import sentence
from waypost._protocol.access.addresses import Address, parse_addresses
from waypost._protocol.access.connection_string import ConnectionString, parse_connection_string
from waypost._protocol.access.credentials import WARN_OF_END_MS
from waypost._protocol.durations import format_time_left
from waypost._protocol.native import admin_wire, wire
from waypost._protocol.native.admin_wire import ClusterRequest, ClusterState
from waypost._protocol.native.wire import NodeStatus
from waypost._protocol.problems import CLOCK_POOR_S, NodeProblem
from waypost._server.transport.operator_socket import (
    find_operator_connection_string,
    operator_connection_string,
)
from waypost.errors import CorruptData, Unauthenticated, WaypostError

FSYNC_GOOD_MS: Final = 10.0
"""The highest p99 fsync latency that is still rated "good". etcd recommends the same limit."""
FSYNC_BAD_MS: Final = 150.0
"""The median fsync latency above which a disk is rated "bad".

The value equals the election timeout, so on a slower disk, the syncs dominate every failover.
"""
FSYNCS: Final = 100
"""The number of fsync calls to time. At least 100 samples are needed for a 99th percentile."""
FSYNC_BYTES: Final = 4096
"""The size of each test write, which is about the size of a small append to the log."""
STALL_GOOD_MS: Final = 50.0
"""The longest scheduling delay that is still rated "good".

The value is a third of the election timeout. With longer delays, a leader occasionally sends its
heartbeats too late and loses its leadership.
"""
FREE_BAD: Final = 256 << 20
"""The amount of free disk space below which a disk is rated "bad".

This much space holds only 16 log segment files.
"""
FREE_POOR: Final = 2 << 30
"""The amount of free disk space below which a disk is rated "poor".

The threshold is high enough to warn the operator well before the disk is full.
"""
FILES_BAD: Final = 1_024
"""The open-file limit below which a system is rated "bad".

The value is the traditional Linux default.
"""
FILES_POOR: Final = 65_536
"""The recommended open-file limit.

The limit must be high, because each client connection uses one file descriptor.
"""
TIMEOUT_S: Final = 2.0
"""The timeout for querying a cluster member.

The timeout is short so that an unreachable member does not hold up the report.
"""
SLOW_MS: Final = 50.0
"""The longest round-trip time to a member that is still rated "good".

The value is a third of the election timeout. With a higher latency, heartbeats may arrive too late
to prevent an election.
"""
CLOCK_BAD_S: Final = 86_400
"""The clock skew above which a member is rated "bad".

HTTPS certificates are backdated by one day. A machine whose clock is more than a day behind rejects
a new certificate as not yet valid.
"""
_NAPS: Final = 50
"""The number of sleeps in the test that measures scheduling delays."""
_NAP_S: Final = 0.005
"""The duration of each sleep in the test that measures scheduling delays.

With this duration, the whole test takes about a quarter of a second.
"""
_VOLATILE: Final = ("tmpfs", "ramfs")
"""The file systems that keep their data only in memory."""
_STYLES: Final = {"good": "green", "note": "cyan", "poor": "yellow", "bad": "red"}

State = Literal["good", "note", "poor", "bad"]
"""The severity of a finding.

``note`` is informational, ``poor`` works but is likely to cause problems, and ``bad`` must be
fixed.
"""


class Finding(msgspec.Struct, frozen=True):
    """The result of one check."""

    check: str
    """The name of the check."""
    state: State
    what: str
    """What the check has found."""
    remedy: str = ""
    """The suggested fix, or empty if there is none."""


@click.command()
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Check this existing or planned data directory and its disk.",
)
@click.option(
    "--cluster",
    "members",
    metavar="A=H:P,B=H:P | H:P",
    help="Check these cluster members and any other members that they report. A connection "
    "string is accepted too.",
)
@secret_file_option
@click.option(
    "--bundle",
    is_flag=False,
    flag_value="waypost-bundle.json",
    type=click.Path(dir_okay=False, readable=False, path_type=Path),
    callback=require_writable,
    metavar="[FILE]",
    help="Instead of checking, write the state of all nodes to FILE (waypost-bundle.json) for a "
    "bug report. The file contains no secrets. Requires an admin.",
)
@json_option
def doctor(
    data_dir: Path | None,
    members: str | None,
    secret_file: str | None,
    bundle: Path | None,
) -> int:
    """Check this machine, a data directory and a cluster, and suggest fixes for any problems.

    \b
    Exit codes: 0 no serious problems, 5 at least one check is rated 'bad'.
    """
    if data_dir is not None:
        require_server()

    # `members` lists the nodes to query, and `registry` supplies the credentials for them. Without
    # a list in --cluster, the nodes are those of the connection string.
    registry = _registry(data_dir)
    is_connection_string = members is not None and ("@" in members or "#" in members)
    if members and is_connection_string:
        registry = parse_connection_string(members)
        members = None
    if members is None and registry is not None:
        members = ",".join(map(str, registry.addresses))
    if secret_file is not None:
        members = members or SERVER_DEFAULT
        addresses = ",".join(map(str, parse_members(members).values()))
        registry = parse_connection_string(with_secret(addresses, secret_file))

    if bundle is not None:
        write_bundle(bundle, parse_members(members or SERVER_DEFAULT).values(), registry)
        return exits.OK

    findings = [*check_clock(), check_files()]
    if data_dir is not None:
        findings += [*check_disk(data_dir), check_data(data_dir)]
    if members is not None:
        findings += asyncio.run(check_members(parse_members(members), registry))
    else:
        text = "No cluster was checked. Pass --cluster or set $WAYPOST to check one."
        findings.append(Finding("cluster", "note", text))

    return _report(findings)


def _report(findings: list[Finding]) -> int:
    """Print the findings, and return the exit code."""
    is_bad = any(finding.state == "bad" for finding in findings)
    if output.is_for_people():
        rows = [
            (finding.check, output.styled(finding.state, _STYLES[finding.state]), finding.what)
            for finding in findings
        ]
        remedies = [f"{finding.check}: {finding.remedy}" for finding in findings if finding.remedy]
        output.print_table(("CHECK", "RATING", "RESULT"), rows, *remedies)
    else:
        output.print_json({"well": not is_bad, "findings": findings})
    return exits.NOT_AS_WANTED if is_bad else exits.OK


def _registry(data_dir: Path | None) -> ConnectionString | None:
    """Return the connection string from $WAYPOST, or else from the local node's operator socket."""
    with contextlib.suppress(OSError):
        connection_string = os.environ.get(ADDRESS_VARIABLE)
        if not connection_string and data_dir:
            connection_string = operator_connection_string(data_dir)
        elif not connection_string:
            connection_string = find_operator_connection_string()

        if connection_string:
            return parse_connection_string(connection_string)
    return None


# Checks of the local machine


def check_clock() -> list[Finding]:
    """Report the system time and measure how late the process wakes up from short sleeps."""
    stalls: list[float] = []
    for _ in range(_NAPS):
        began = time.monotonic()
        time.sleep(_NAP_S)
        stalls.append((time.monotonic() - began - _NAP_S) * 1000)

    worst = max(stalls)
    utc = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime())
    clock = f"{utc} UTC (used for timestamps and HTTPS, but not for consensus)"

    if worst < STALL_GOOD_MS:
        scheduling = Finding(
            "scheduling", "good", f"The longest scheduling delay was {worst:.1f} ms."
        )
    else:
        scheduling = Finding(
            "scheduling",
            "poor",
            f"The longest scheduling delay was {worst:.1f} ms. Delays above {STALL_GOOD_MS:g} ms "
            "can trigger elections.",
            "Give this machine more CPU, or run fewer other programs on it.",
        )
    return [Finding("clock", "note", clock), scheduling]


def check_files() -> Finding:
    """Check that the hard limit on open files is high enough.

    The soft limit does not matter, because a node raises its soft limit to the hard limit at
    startup.
    """
    try:
        import resource
    except ImportError:  # Windows has no resource module.
        return Finding("open files", "note", "This system does not report an open-file limit.")

    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard_limit == resource.RLIM_INFINITY:
        return Finding("open files", "good", "There is no open-file limit.")

    limit = f"The open-file limit is {hard_limit}."
    if hard_limit >= FILES_POOR:
        return Finding("open files", "good", limit)

    remedy = (
        f"Raise the limit to {FILES_POOR}. Set LimitNOFILE={FILES_POOR} in the systemd unit, "
        f"or run 'ulimit -n {FILES_POOR}' as root."
    )
    text = f"{limit} Each client connection uses one open file."
    return Finding("open files", "bad" if hard_limit < FILES_BAD else "poor", text, remedy)


def check_disk(directory: Path) -> list[Finding]:
    """Check the free space, file system type and fsync latency of a data directory."""
    existing = directory.absolute()
    # If the directory does not exist yet, check its parent. On Windows, a drive may be missing.
    while not existing.is_dir() and existing != existing.parent:
        existing = existing.parent

    findings = [_check_room(existing)]
    kind = file_system_of(existing)
    if kind in _VOLATILE:
        findings.append(
            Finding(
                "disk",
                "bad",
                f"{existing} is on a {kind} file system, so its data is lost on reboot.",
                "Put the data directory on a persistent disk.",
            )
        )

    try:
        return [*findings, judge_fsyncs(time_fsyncs(existing))]
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        remedy = "Make the directory writable for the user that runs the node."
        return [
            *findings,
            Finding("fsync", "bad", f"Cannot write to {existing} ({reason}).", remedy),
        ]


def _check_room(directory: Path) -> Finding:
    free = shutil.disk_usage(directory).free
    text = f"{free / (1 << 30):.1f} GiB free"

    if free >= FREE_POOR:
        return Finding("space", "good", text)
    remedy = "Free up disk space. A node with a full disk rejects writes."
    return Finding("space", "bad" if free < FREE_BAD else "poor", text, remedy)


def judge_fsyncs(took: list[float]) -> Finding:
    """Rate a disk by its fsync latencies, given in milliseconds and in ascending order."""
    median = took[len(took) // 2]
    p99 = took[int(0.99 * len(took))]
    text = f"p50 {median:.2f} ms, p99 {p99:.2f} ms"

    if p99 <= FSYNC_GOOD_MS:
        return Finding("fsync", "good", text)

    remedy = "Use a local SSD that is not shared with write-heavy programs."
    if median > FSYNC_BAD_MS:
        return Finding("fsync", "bad", f"{text}. Writes and elections will be very slow.", remedy)
    text += f". Latencies above {FSYNC_GOOD_MS:g} ms slow down writes and can trigger elections."
    return Finding("fsync", "poor", text, remedy)


def time_fsyncs(directory: Path) -> list[float]:
    """Time a series of small synced writes and return the sorted latencies in milliseconds."""
    path = directory / f".waypost-doctor-{os.getpid()}"
    file = open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
    latencies_ms: list[float] = []

    try:
        path.unlink()
        block = os.urandom(FSYNC_BYTES)
        # Write the whole file first, so that the timed writes do not have to extend it.
        write_at(file, (bytes(FSYNC_BYTES * FSYNCS),), 0)
        sync_file(file)
        for turn in range(FSYNCS):
            began = time.perf_counter()
            write_at(file, (block,), turn * FSYNC_BYTES)
            sync_file(file)
            latencies_ms.append((time.perf_counter() - began) * 1000)
    finally:
        os.close(file)
    return sorted(latencies_ms)


def file_system_of(path: Path, mounts: Path = Path("/proc/mounts")) -> str:
    """Return the file system type of a path, or an empty string if it cannot be determined."""
    try:
        lines = mounts.read_text().splitlines()
    except OSError:
        return ""

    # The path belongs to the deepest mount point that contains it. If several file systems are
    # mounted there, the last one hides the others.
    where = path.resolve()
    longest_mount = -1
    kind = ""
    for line in lines:
        fields = line.split()
        mount = Path(fields[1].replace("\\040", " "))  # The file escapes spaces in octal.
        if where.is_relative_to(mount) and len(mount.parts) >= longest_mount:
            longest_mount = len(mount.parts)
            kind = fields[2]
    return kind


def check_data(directory: Path) -> Finding:
    """Check a data directory for corruption and summarize its contents."""
    from waypost._server.cluster.inspection import inspect_directory

    if not directory.is_dir() or not any(directory.iterdir()):
        return Finding("data", "note", f"{directory} is empty, so a node would start with no data.")

    try:
        report = inspect_directory(directory).directory
    except CorruptData as error:
        return Finding("data", "bad", error.message)  # The message includes the fix.
    except WaypostError as error:
        return Finding("data", "bad", error.message, "Pass a node's data directory to --data-dir.")

    contents = report.contents
    holds = (
        "no readable state"
        if contents is None
        else output.count_text(contents.instances, "instance")
    )
    text = f"The directory contains {holds}, and its log ends at entry {report.last}."
    if report.in_use_by:
        text += f" It is in use by process {report.in_use_by}."
    text = " ".join([text, *map(sentence, report.damage)])

    if contents is None or report.is_suspect or report.unreadable:
        return Finding(
            "data",
            "bad",
            text,
            "A cluster member repairs itself from its peers. For a single node, restore a "
            "backup. Run 'waypost snapshot inspect' for details.",
        )
    if report.damage:
        return Finding("data", "bad" if report.failed_entry else "note", text)
    return Finding("data", "good", text)


# Checks of the cluster members


class Seen(msgspec.Struct, frozen=True):
    """The status of one cluster member, or the reason why the member could not be queried."""

    name: str
    address: str
    status: NodeStatus | None = None
    cluster: ClusterState | None = None
    """The member's view of the cluster, or None if it did not give one."""
    ms: float = 0.0
    """The response time of the status request."""
    unready_reason: str = ""
    """Why the member could not be queried, if ``status`` is None."""
    security: tuple[Finding, ...] = ()
    """The findings about our token, and about the member's clock and HTTPS certificate."""


def parse_members(text: str) -> dict[str, Address]:
    """Parse ``a=host:port,b=host:port`` or ``host:port,...`` into addresses by member name."""
    members: dict[str, Address] = {}
    for part in text.split(","):
        name, equals, address = part.strip().partition("=")
        (parsed,) = parse_addresses(address if equals else name)
        members[name if equals else str(parsed)] = parsed
    return members


async def check_members(
    members: dict[str, Address], registry: ConnectionString | None = None
) -> list[Finding]:
    """Check the given cluster members, and any further members found in their member lists."""
    seen = await asyncio.gather(
        *(look(name, address, registry) for name, address in members.items())
    )

    unasked = _other_members(seen, known=set(map(str, members.values())))
    seen += await asyncio.gather(
        *(look(name, parse_addresses(address)[0], registry) for address, name in unasked.items())
    )

    findings = [
        *map(_judge_one, seen),
        *_security_findings(seen),
        *judge_together(seen),
        *_check_coverage(seen),
    ]

    if any(node.status for node in seen):
        text = (
            "Only the calls that were reported to a running node were checked. "
            "Run 'waypost describe' to see whether a service has reports."
        )
        findings.append(Finding("calls", "note", text))
    return findings


def _other_members(seen: Sequence[Seen], known: set[str]) -> dict[str, str]:
    """Return the names of the reported members by their addresses, except for ``known`` ones."""
    names: dict[str, str] = {}
    for node in seen:
        if node.cluster is None:
            continue
        for member in node.cluster.members:
            if member.address and member.address not in known:
                names[member.address] = member.name
    return names


def _security_findings(seen: Sequence[Seen]) -> list[Finding]:
    """Return the security findings of all members, without repetitions."""
    findings = [finding for node in seen for finding in node.security]
    return list(dict.fromkeys(findings))


def _check_coverage(seen: Sequence[Seen]) -> list[Finding]:
    """Report the members that were not queried because their addresses are unknown."""
    members = set[str]()
    for node in seen:
        if node.status:
            members.update(node.status.members)

    if missed := sorted(members - {node.name for node in seen}):
        text = f"Did not check {', '.join(missed)}, because the member list is not available."
        return [Finding("members", "poor", text, "Pass the address of every member to --cluster.")]
    return []


async def look(name: str, address: Address, registry: ConnectionString | None) -> Seen:
    """Query one member for its status and its view of the cluster."""
    try:
        connection = await open_connection(address, TIMEOUT_S, ClientOrigin(registry))
    except Unauthenticated as error:
        token = Finding(
            "token",
            "bad",
            error.message,
            "Set $WAYPOST to the connection string printed by 'waypost allow'.",
        )
        return Seen(name, str(address), unready_reason="Authentication failed.", security=(token,))
    except WaypostError as error:
        return Seen(name, str(address), unready_reason=error.message)

    try:
        async with asyncio.timeout(TIMEOUT_S):
            began = time.perf_counter()
            status = wire.decode_status(await connection.request(wire.STATUS))
            ms = (time.perf_counter() - began) * 1000
            security = await _check_security(connection, status, registry)
        cluster = await _member_list(connection)
    except TimeoutError:
        return Seen(
            name, str(address), unready_reason=f"The node did not respond within {TIMEOUT_S:g} s."
        )
    except (WaypostError, msgspec.MsgspecError) as error:
        return Seen(name, str(address), unready_reason=str(error))
    finally:
        connection.abort("The check is complete.")

    return Seen(
        name=status.node,
        address=str(address),
        status=status,
        cluster=cluster,
        ms=ms,
        security=tuple(security),
    )


async def _member_list(connection: NodeConnection) -> ClusterState | None:
    """Return the cluster's state, or None if the node has no peers or does not reveal them."""
    with contextlib.suppress(TimeoutError, WaypostError):
        async with asyncio.timeout(TIMEOUT_S):
            body = await connection.request(wire.CLUSTER, wire.encode(ClusterRequest("status")))
            return admin_wire.decode_cluster_state(body)
    return None


async def _check_security(
    connection: NodeConnection, status: NodeStatus, registry: ConnectionString | None
) -> list[Finding]:
    """Check a member's clock skew and HTTPS certificate, and the validity of our token."""
    if status.mode == "open" and not status.https_port:
        return []

    findings = [judge_clock(status.node, status.wall_ms / 1000 - time.time())]
    left_ms = connection.welcome.token_left_ms
    expires_soon = 0 < left_ms < WARN_OF_END_MS
    if expires_soon:
        text = f"The token expires in {format_time_left(left_ms)}."
        findings.append(Finding("token", "poor", text, "Issue a new token with 'waypost rotate'."))
    elif registry is not None and registry.token:
        findings.append(Finding("token", "good", "The token is valid."))

    if status.https_port:
        own_ca = wire.decode_bytes(await connection.request(wire.CERTIFICATE)).decode()
        tls = ssl.create_default_context(cadata=None if status.has_users_certificate else own_ca)
        # Skip the host name check for a user-supplied certificate, which may be issued for a
        # different name than the address that we connect to.
        tls.check_hostname = not status.has_users_certificate
        findings.append(await _check_https(connection.address.host, status, tls))
    return findings


def judge_clock(name: str, ahead_s: float) -> Finding:
    """Rate the skew between a member's clock and the local clock."""
    check = f"clock of {name}"
    if abs(ahead_s) < CLOCK_POOR_S:
        return Finding(check, "good", "The clock is in sync with this machine.")

    text = (
        f"The clock is {abs(ahead_s):,.0f} s {'ahead of' if ahead_s > 0 else 'behind'} this "
        "machine."
    )
    remedy = (
        "Synchronize both clocks with NTP. Skew affects audit timestamps and HTTPS "
        "certificate validation."
    )
    return Finding(check, "poor" if abs(ahead_s) < CLOCK_BAD_S else "bad", text, remedy)


async def _check_https(host: str, status: NodeStatus, tls: ssl.SSLContext) -> Finding:
    """Check that a member's HTTPS port is reachable, and that ``tls`` accepts its certificate."""
    check = f"certificate of {status.node}"
    try:
        _, writer = await try_each(
            await server_names().resolve(host),
            lambda ip: asyncio.open_connection(
                ip, status.https_port, ssl=tls, server_hostname=host
            ),
        )
    except ssl.SSLCertVerificationError as error:
        remedy = "Check the system clocks, --public-name, and the certificate in --tls-cert."
        return Finding(check, "bad", error.verify_message, remedy)
    except OSError as error:
        return Finding(
            check, "bad", str(error), f"Make sure that port {status.https_port} is reachable."
        )

    valid_until = writer.get_extra_info("peercert")["notAfter"]
    writer.transport.abort()
    return Finding(check, "good", f"The certificate is valid until {valid_until}.")


def _judge_one(seen: Seen) -> Finding:
    """Rate a member by whether it responded, and how fast."""
    name = f"member {seen.name}"
    status = seen.status
    if status is None:
        remedy = (
            "Start the node and make sure that its port is reachable. If the node is "
            "permanently lost, replace it."
        )
        return Finding(name, "bad", f"Cannot query {seen.address}. {seen.unready_reason}", remedy)

    text = (
        f"{seen.address}: {status.role}, version {status.version}, revision {status.revision}, "
        f"response time {seen.ms:.1f} ms"
    )

    if seen.ms > SLOW_MS:
        remedy = (
            "Keep the latency between members below 50 ms. A member starts an election after 150 "
            "ms without a message from the leader."
        )
        return Finding(name, "poor", text, remedy)
    return Finding(name, "good", text)


def judge_together(seen: Sequence[Seen]) -> list[Finding]:
    """Check that the members report consistent state and no problems."""
    statuses = {node.name: node.status for node in seen if node.status is not None}
    if not statuses:
        return []

    def compare(field: str, state_if_different: State, remedy: str) -> Finding:
        """Check that all members report the same value for a field of ``NodeStatus``."""
        values = {name: str(getattr(status, field)) for name, status in statuses.items()}
        distinct_values = set(values.values())
        if len(distinct_values) == 1:
            (common_value,) = distinct_values
            return Finding(field, "good", common_value or "none")

        text = ", ".join(f"{name} reports {value or 'none'}" for name, value in values.items())
        return Finding(field, state_if_different, text, remedy)

    findings = [
        compare("cluster", "bad", "The nodes belong to different clusters. Check the addresses."),
        compare("version", "poor", "Upgrade the nodes that run an older version."),
        compare("epoch", "poor", "Wait for the lagging nodes to catch up."),
    ]

    if all(status.engine == "etcd" for status in statuses.values()):
        findings.append(Finding("leader", "note", "The log is in etcd, so there is no leader."))
    elif any(status.leader for status in statuses.values()):
        findings.append(
            compare(
                "leader",
                "poor",
                "Run this command again. If the nodes still disagree, check the network.",
            )
        )
    else:
        remedy = (
            "Start the members that are down. If they are permanently lost, run 'waypost "
            "cluster recover'."
        )
        findings.append(
            Finding("leader", "bad", "The cluster has no leader and cannot accept writes.", remedy)
        )

    return findings + _judge_problems(list(statuses.values()))


def _judge_problems(statuses: list[NodeStatus]) -> list[Finding]:
    """Convert each problem into one finding, however many nodes report it."""
    findings = list[Finding]()
    reporters = dict[NodeProblem, list[str]]()
    for status in statuses:
        for problem in status.problems:
            reporters.setdefault(problem, []).append(status.node)
        if not status.problems:
            text = "The node reports no problems to this client."
            findings.append(Finding(f"health of {status.node}", "good", text))

    findings += [_problem_finding(problem, nodes) for problem, nodes in reporters.items()]
    return findings


def _problem_finding(problem: NodeProblem, nodes: list[str]) -> Finding:
    subject = problem.service or ", ".join(nodes)
    state: State = "bad" if problem.is_failure else "poor"
    remedy = f"See Waypost{problem.kind} in docs/reference/runbook.md."
    if problem.command:
        remedy = f"Run '{problem.command}'. {remedy}"
    return Finding(f"health of {subject}", state, problem.message, remedy)
