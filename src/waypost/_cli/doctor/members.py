"""The checks that ``waypost doctor`` makes of the members of a cluster.

``look`` queries one member and returns a ``Seen``. The other functions rate those results, for each
member alone and for all members together.
"""

import asyncio
import contextlib
import ssl
import time
from collections.abc import Awaitable, Sequence
from typing import Final

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.net.host_names import server_names, try_each
from waypost._base.net.silence import silence_timeout
from waypost._base.net.tls import verifying_context
from waypost._base.protocol.access.addresses import Address, parse_addresses
from waypost._base.protocol.access.connection_string import ConnectionString, add_advice
from waypost._base.protocol.access.credentials import WARN_OF_END_MS, quotable
from waypost._base.protocol.durations import format_time_left
from waypost._base.protocol.native import admin_wire, wire
from waypost._base.protocol.native.admin_wire import ClusterRequest, ClusterState
from waypost._base.protocol.native.wire import NodeStatus
from waypost._base.protocol.problems import CLOCK_POOR_S, NodeProblem
from waypost._cli.doctor.findings import Finding, State
from waypost._cli.requests_ahead import requests_ahead
from waypost._client.link.connection import ClientOrigin, NodeConnection, open_connection
from waypost.errors import Unauthenticated, WaypostError

# How long a member may be silent in each step of a query. It is short so that an unreachable member
# does not hold up the report.
TIMEOUT_S: Final = 2.0

# The longest round trip between members that is still rated "good". The value is a third of the
# election timeout. With a higher latency, heartbeats may arrive too late to prevent an election.
SLOW_MS: Final = 50.0

# The clock skew above which a member is rated "bad". HTTPS certificates are backdated by one day. A
# machine whose clock is more than a day behind rejects a new certificate as not yet valid.
CLOCK_BAD_S: Final = 86_400


class Seen(msgspec.Struct, frozen=True):
    """The status of one cluster member, or the reason why the member could not be queried."""

    name: str
    address: str
    status: NodeStatus | None = None

    # The member's view of the cluster, or None if it did not give one.
    cluster: ClusterState | None = None

    ms: float = 0.0  # The response time of the status request.
    unready_reason: str = ""  # Why the member could not be queried, if `status` is None.

    # The findings about our token, and about the member's clock and HTTPS certificate.
    security: tuple[Finding, ...] = ()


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
        *(_judge_one(node, seen) for node in seen),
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
    findings = [finding for node in seen for finding in node.security]
    return list(dict.fromkeys(findings))  # Several members may give the same finding.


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
        remedy = "Set $WAYPOST to the connection string printed by 'waypost allow'."
        token = Finding("token", "bad", error.message, remedy)
        return Seen(name, str(address), unready_reason="Authentication failed.", security=(token,))
    except WaypostError as error:
        if registry is not None and address in registry.addresses:
            add_advice(error, registry.origin)
        # The address may be a misplaced token.
        return Seen(quotable(name), quotable(str(address)), unready_reason=error.message)

    try:
        async with requests_ahead() as ahead:
            # These follow the status request, so that they do not add to its response time.
            own_ca = ahead.start(_request(connection, wire.CERTIFICATE))
            member_list = ahead.start(_member_list(connection))

            began = time.perf_counter()
            status = wire.decode_status(await _request(connection, wire.STATUS))
            ms = (time.perf_counter() - began) * 1000
            security = await _check_security(connection, status, own_ca, registry)
            cluster = await member_list
    except TimeoutError:
        return Seen(
            name, str(address), unready_reason=f"The node did not respond within {TIMEOUT_S:g} s."
        )
    except (WaypostError, *UNDECODABLE) as error:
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


async def _request(connection: NodeConnection, kind: int, body: bytes = b"") -> bytes:
    async with silence_timeout(TIMEOUT_S):
        return await connection.request(kind, body)


async def _member_list(connection: NodeConnection) -> ClusterState | None:
    """Return the cluster's state, or None if the node has no peers or does not reveal them."""
    with contextlib.suppress(TimeoutError, WaypostError):
        body = await _request(connection, wire.CLUSTER, wire.encode(ClusterRequest("status")))
        return admin_wire.decode_cluster_state(body)
    return None


async def _check_security(
    connection: NodeConnection,
    status: NodeStatus,
    own_ca: Awaitable[bytes],
    registry: ConnectionString | None,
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
        ca_text = wire.decode_bytes(await own_ca).decode()
        tls = verifying_context(ca_text=None if status.has_users_certificate else ca_text)
        # Skip the host name check for a user-supplied certificate, which may be issued for a
        # different name than the address that we connect to.
        tls.check_hostname = not status.has_users_certificate
        findings.append(await _check_https(connection.address.host, status, tls))
    return findings


def judge_clock(name: str, ahead_s: float) -> Finding:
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

    async def connect(ip: str) -> asyncio.StreamWriter:
        async with silence_timeout(TIMEOUT_S) as silence:
            _, writer = await asyncio.open_connection(ip, status.https_port)
            silence.heard()
            await writer.start_tls(tls, server_hostname=host)
        return writer

    try:
        writer = await try_each(await server_names().resolve(host), connect)
    except ssl.SSLCertVerificationError as error:
        remedy = "Check the system clocks, --public-name, and the certificate in --tls-cert."
        return Finding(check, "bad", error.verify_message, remedy)
    except OSError as error:
        why = str(error) or f"The port did not respond within {TIMEOUT_S:g} s."
        return Finding(check, "bad", why, f"Make sure that port {status.https_port} is reachable.")

    valid_until = writer.get_extra_info("peercert")["notAfter"]
    writer.transport.abort()
    return Finding(check, "good", f"The certificate is valid until {valid_until}.")


def _is_far_from_other_voters(member: Seen, everyone: Sequence[Seen]) -> bool:
    """Return True if the response times prove a latency that can cause elections.

    They are measured from this machine, so they prove that only if it is close to another voter.
    """
    voters = [node for node in everyone if node.status and node.status.role != "learner"]
    if member not in voters:
        return False
    nearest_ms = min(node.ms for node in voters)
    return nearest_ms <= SLOW_MS and member.ms - nearest_ms > SLOW_MS


def _judge_one(seen: Seen, everyone: Sequence[Seen]) -> Finding:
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

    if _is_far_from_other_voters(seen, everyone):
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

    members = {name for status in statuses.values() for name in status.members}
    silent = ", ".join(sorted(members - statuses.keys()))

    def compare(field: str, state_if_different: State, remedy: str) -> Finding:
        """Check that all members report the same value for a field of ``NodeStatus``."""
        values = {name: str(getattr(status, field)) for name, status in statuses.items()}
        distinct_values = set(values.values())
        if len(distinct_values) == 1:
            (common_value,) = distinct_values
            if silent:
                return Finding(field, "note", f"{common_value or 'none'}, unknown on {silent}")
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
        remedy = "Run this command again. If the nodes still disagree, check the network."
        findings.append(compare("leader", "poor", remedy))
    elif silent:
        text = f"The nodes that responded have no leader. The state of {silent} is unknown."
        remedy = (
            "Start the members that are down, and check the network. If they are permanently "
            "lost, run 'waypost cluster recover'."
        )
        findings.append(Finding("leader", "bad", text, remedy))
    else:
        remedy = "Run this command again. If there is still no leader, check the network."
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
