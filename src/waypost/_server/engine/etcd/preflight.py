"""Check that an etcd cluster can store the registry, and that a diskless node may join it.

Each node tests etcd with its own credentials, and deletes its test keys afterward. Each finding
describes one problem and, where possible, its fix.

Members with a disk are checked by the peer through which they join. A diskless node needs no peer
to join, so it checks itself before it takes its name in etcd (``require_compatible``).
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Generator
from typing import Final

from waypost._base.net.host_port import split_host_port
from waypost._base.net.ip import is_loopback
from waypost._consensus.core.epoch import Epoch
from waypost._server.engine.etcd.layout import (
    BATCH_BYTES_MAX,
    NO_MEMBER,
    Init,
    LiveNode,
    end_of,
    new_ulid,
)
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient, pause_after
from waypost._server.etcd_client.settings import EtcdSettings
from waypost._server.registry.node import Node
from waypost.errors import Invalid, TimedOut, WaypostError

# The default size limit of etcd's database. The check assumes it, because the etcd API does not
# report the configured limit.
QUOTA_DEFAULT: Final = 2 << 30

# The number of operations in the test transaction. The number matches the largest transaction that
# Waypost sends, which deletes old log entries after a snapshot.
_OPERATIONS: Final = 100

# How long a check may take, and how long it is retried. The value is that of a write (`WRITE_S`).
_TIMEOUT_S: Final = 5.0

# The types of an alarm in etcd's API.
_NO_SPACE: Final = 1
_CORRUPT: Final = 2

_ALARMS: Final = {
    _NO_SPACE: "The etcd database is full. Compact and defragment it, then disarm the alarm.",
    _CORRUPT: "The etcd members have inconsistent data (CORRUPT alarm). Repair etcd first.",
}


def require_compatible(
    node: Node, address: str, epoch: Epoch, init: Init, running: dict[str, LiveNode]
) -> None:
    """Raise ``Invalid`` if a node's secret or address would separate it from the other nodes.

    ``node`` must have applied the log. ``running`` includes an earlier process with the same name.
    """
    require_secret(node)
    if node.fingerprint:
        _require_same_secret(node, epoch, init, running)
    for name, other in running.items():
        if address and other.address and _is_local(address) != _is_local(other.address):
            raise Invalid(
                f"This node has the address {address}, but node {name} runs at {other.address}, "
                "and other machines cannot reach a loopback address. Use --host or --advertise to "
                "give every node an address that the others can reach.",
                field="host",
            )


def require_secret(node: Node) -> None:
    """Raise ``Invalid`` if a diskless node lacks the secret of a secured registry.

    Such a node would accept unauthenticated peers, and peers are trusted with all data.
    """
    if node.catalog.mode != "open" and not node.fingerprint:
        raise Invalid(
            "The registry in etcd is secured, but this node does not have the cluster secret. "
            "Start the node with --secret-file.",
            field="secret",
        )


def _require_same_secret(
    node: Node, epoch: Epoch, init: Init, running: dict[str, LiveNode]
) -> None:
    """Raise ``Invalid`` if the node's secret differs from the registry's current one.

    Members with a disk change their secret through the log, so the log has its fingerprint.
    Diskless nodes change theirs by restarting, so if there are only diskless nodes, the secret is
    compared with that of the running nodes.
    """
    recorded = node.catalog.trust.fingerprint or init.fingerprint
    has_members_with_disk = NO_MEMBER not in epoch.members.values()
    if recorded and has_members_with_disk:
        if node.fingerprint != recorded:
            raise Invalid(
                "This node has a different cluster secret than the members with a data directory. "
                "Pass their current secret with --secret-file.",
                field="secret",
            )
        return

    for name, other in running.items():
        if other.fingerprint not in ("", node.fingerprint):
            raise Invalid(
                f"This node has a different cluster secret than the running node {name} at "
                f"{other.address}. Pass the same --secret-file. To change the secret, stop all "
                "nodes before you start the first one with the new secret.",
                field="secret",
            )


def _is_local(address: str) -> bool:
    return is_loopback(split_host_port(address)[0])


async def preflight(client: EtcdClient, root: str, *, state_bytes: int = 0) -> list[str]:
    """Test the etcd operations that the registry needs, and return the problems found.

    The tests use temporary keys under ``root``. ``state_bytes`` is the size of a registry snapshot.
    """
    scratch = f"{root.rstrip('/')}/preflight/{new_ulid().decode()}/".encode()
    try:
        findings = await _check_database(client, state_bytes)
    except WaypostError as error:
        return [f"The status check failed: {error.message.rstrip('.')}."]

    trials: tuple[tuple[str, Callable[[], Awaitable[object]]], ...] = (
        ("transaction", lambda: _check_txn(client, scratch)),
        ("watch", lambda: _check_watch(client, scratch)),
        ("size", lambda: _check_size(client, scratch)),
        ("operations", lambda: _check_operations(client, scratch)),
        ("lease", lambda: _check_lease(client)),
        ("delete", lambda: client.delete(scratch, end_of(scratch))),
    )

    for name, trial in trials:
        try:
            await _run_with_retries(trial)
        except TimeoutError:
            findings.append(
                f"The {name} check timed out after {_TIMEOUT_S:g} s. Check whether etcd is "
                "overloaded."
            )
        except WaypostError as error:
            findings.append(f"The {name} check failed: {error.message.rstrip('.')}.")
    return findings


async def _run_with_retries(trial: Callable[[], Awaitable[object]]) -> None:
    """Repeat a check like a write, so that an election or a slow response does not fail it."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + _TIMEOUT_S
    failures = 0
    while True:
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                await trial()
        except TimedOut:
            if loop.time() >= deadline_s:
                raise
        else:
            return
        failures += 1
        await pause_after(failures)


async def require_suitable_etcd(client: EtcdClient, root: str) -> None:
    """Run the preflight checks, and raise ``Invalid`` with all findings if any check fails."""
    findings = await preflight(client, root)
    if findings:
        raise Invalid(
            f"The etcd at {client.endpoint} cannot store a registry. " + " ".join(findings),
            field="etcd",
        )


async def require_private(settings: EtcdSettings, otherwise: str) -> None:
    """Raise ``Invalid`` if an etcd endpoint lacks TLS or accepts unauthenticated writes.

    Write access to etcd is equivalent to admin access to the registry. ``otherwise`` is the
    alternative fix that the error message suggests.
    """
    for endpoint in settings.endpoints:
        if not endpoint.startswith("https://"):
            insecure_reason = "does not use TLS"
        elif await _allows_anonymous_access(
            EtcdSettings(endpoints=(endpoint,), prefix=settings.prefix, ca=settings.ca)
        ):
            insecure_reason = "accepts writes without credentials"
        else:
            continue
        raise Invalid(
            f"The etcd endpoint {endpoint} {insecure_reason}, and write access to etcd grants "
            f"admin access to this registry. Secure etcd, or {otherwise}.",
            field="etcd",
        )


async def _allows_anonymous_access(settings: EtcdSettings) -> bool:
    key = f"{settings.prefix.rstrip('/')}/preflight/{new_ulid().decode()}".encode()
    with contextlib.closing(EtcdClient(settings)) as client:
        try:
            await client.txn([], [rpc.put(key, b"1")])
        except WaypostError:
            return False
        await client.delete(key)
        return True


async def _check_database(client: EtcdClient, state_bytes: int) -> list[str]:
    """Return the problems that etcd's alarms and size show, as far as this user may read them."""
    findings: list[str] = []
    with _skipped_if_only_for_root():
        findings += [_ALARMS[alarm] for alarm in await client.alarms() if alarm in _ALARMS]

    with _skipped_if_only_for_root():
        size = await client.database_bytes()
        if size + 3 * state_bytes > QUOTA_DEFAULT:
            findings.append(
                f"The etcd database uses {size >> 20} MiB and three snapshots need "
                f"{3 * state_bytes >> 20} MiB, which exceeds the default quota of "
                f"{QUOTA_DEFAULT >> 20} MiB. Defragment etcd, or raise --quota-backend-bytes."
            )
    return findings


@contextlib.contextmanager
def _skipped_if_only_for_root() -> Generator[None]:
    """Ignore a missing permission, but not a failed login.

    etcd 3.6.0 to 3.6.11 and some releases of 3.5 report the size only to the role root, and 3.5.28
    also the alarms. With an alarm, the checks that write fail anyway.
    """
    try:
        yield
    except Invalid as error:
        if "permission denied" not in error.message:
            raise


async def _check_txn(client: EtcdClient, scratch: bytes) -> None:
    key = scratch + b"txn"
    await client.txn([rpc.created_at(key, 0)], [rpc.put(key, b"1")], [rpc.get(key)])


async def _check_watch(client: EtcdClient, scratch: bytes) -> None:
    key = scratch + b"watched"
    response = await client.txn([], [rpc.put(key, b"1")])
    request = rpc.watch_request(key, b"", response.header.revision)
    async for update in client.watch(request):
        if update.events:
            return


async def _check_size(client: EtcdClient, scratch: bytes) -> None:
    await client.txn([], [rpc.put(scratch + b"large", bytes(BATCH_BYTES_MAX))])


async def _check_operations(client: EtcdClient, scratch: bytes) -> None:
    puts = [rpc.put(scratch + b"many-%d" % n, b"1") for n in range(_OPERATIONS)]
    await client.txn([], puts)


async def _check_lease(client: EtcdClient) -> None:
    lease = await client.grant(10)
    await client.keep_alive(lease)
    await client.revoke(lease)
