"""Preflight checks that an etcd cluster can store the registry.

Each node runs the checks with its own credentials, and deletes its test keys afterward. Each
finding describes one problem and, where possible, its fix.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from waypost._server.engine.etcd.layout import BATCH_BYTES_MAX, new_ulid
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient
from waypost._server.etcd_client.settings import EtcdSettings
from waypost.errors import Invalid, WaypostError

QUOTA_DEFAULT: Final = 2 << 30
"""The default size limit of etcd's database.

The check assumes this value, because the etcd API does not report the configured limit.
"""
_OPERATIONS: Final = 100
"""The number of operations in the test transaction.

The number matches the largest transaction that Waypost sends, which deletes old log entries after a
snapshot.
"""
_TIMEOUT_S: Final = 5.0
"""The timeout for each check. The value matches the timeout for real writes (``WRITE_S``)."""

# The alarm types of etcd's API
_NO_SPACE = 1
_CORRUPT = 2


async def preflight(client: EtcdClient, root: str, *, state_bytes: int = 0) -> list[str]:
    """Test the etcd operations that the registry needs, and return the problems found.

    The tests use temporary keys under ``root``. ``state_bytes`` is the size of a registry snapshot.
    """
    scratch = f"{root.rstrip('/')}/preflight/{new_ulid().decode()}/".encode()
    findings: list[str] = []
    try:
        size = await client.database_bytes()
        alarms = await client.alarms()
        findings += [_ALARMS[alarm] for alarm in alarms if alarm in _ALARMS]
        if size + 3 * state_bytes > QUOTA_DEFAULT:
            findings.append(
                f"The etcd database uses {size >> 20} MiB and three snapshots need "
                f"{3 * state_bytes >> 20} MiB, which exceeds the default quota of "
                f"{QUOTA_DEFAULT >> 20} MiB. Defragment etcd, or raise --quota-backend-bytes."
            )
    except WaypostError as error:
        return [f"The status check failed: {error.message.rstrip('.')}."]

    trials: tuple[tuple[str, Callable[[], Awaitable[object]]], ...] = (
        ("transaction", lambda: _check_txn(client, scratch)),
        ("watch", lambda: _check_watch(client, scratch)),
        ("size", lambda: _check_size(client, scratch)),
        ("operations", lambda: _check_operations(client, scratch)),
        ("lease", lambda: _check_lease(client)),
        # "0" follows "/" in ASCII, so this range covers all keys under ``scratch``.
        ("delete", lambda: client.delete(scratch, scratch[:-1] + b"0")),
    )

    for name, trial in trials:
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                await trial()
        except TimeoutError:
            findings.append(
                f"The {name} check timed out after {_TIMEOUT_S:g} s. Check whether etcd is "
                "overloaded."
            )
        except WaypostError as error:
            findings.append(f"The {name} check failed: {error.message.rstrip('.')}.")
    return findings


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


_ALARMS: Final = {
    _NO_SPACE: "The etcd database is full. Compact and defragment it, then disarm the alarm.",
    _CORRUPT: "The etcd members have inconsistent data (CORRUPT alarm). Repair etcd first.",
}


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
