"""Whether an etcd can carry the registry: asked by each node with its own credentials, beforehand.

Every finding is one sentence that names what is missing and what to do.  Nothing is left behind.
"""

import asyncio
import contextlib
from typing import Final

from waypost._server.engine.etcd.layout import BATCH_BYTES_MAX, new_ulid
from waypost._server.interop.etcd import rpc
from waypost._server.interop.etcd.client import EtcdClient
from waypost._server.interop.etcd.settings import EtcdSettings
from waypost.errors import Invalid, WaypostError

QUOTA_DEFAULT: Final = 2 << 30
"""Of etcd's database, unless its operator has set another; its API does not tell."""
_OPERATIONS: Final = 100
_WATCH_S: Final = 5.0
_NO_SPACE, _CORRUPT = 1, 2


async def preflight(client: EtcdClient, root: str, *, state_bytes: int = 0) -> list[str]:
    """Try what the registry will do, on scratch keys below ``root``; return why it cannot.

    ``state_bytes`` is the size of a snapshot.
    """
    scratch = f"{root.rstrip('/')}/preflight/{new_ulid().decode()}/".encode()
    findings: list[str] = []
    try:
        size = await client.database_bytes()
        alarms = await client.alarms()
        findings += [_ALARMS[alarm] for alarm in alarms if alarm in _ALARMS]
        if size + 3 * state_bytes > QUOTA_DEFAULT:
            findings.append(
                f"quota: etcd holds {size >> 20} MiB, three snapshots take "
                f"{3 * state_bytes >> 20} MiB, and its quota is {QUOTA_DEFAULT >> 20} MiB unless "
                "it was raised: defragment it, or raise --quota-backend-bytes"
            )
    except WaypostError as error:
        return [f"status: {error.message}"]
    for name, trial in (
        ("transaction", _check_txn(client, scratch)),
        ("watch", _check_watch(client, scratch)),
        ("size", _check_size(client, scratch)),
        ("operations", _check_operations(client, scratch)),
        ("lease", _check_lease(client)),
        ("delete", client.delete(scratch, scratch[:-1] + b"0")),
    ):
        try:
            async with asyncio.timeout(_WATCH_S):
                await trial
        except TimeoutError:
            findings.append(f"{name}: nothing came within {_WATCH_S:g} s: is etcd overloaded?")
        except WaypostError as error:
            findings.append(f"{name}: {error.message}")
    return findings


async def check(client: EtcdClient, root: str) -> None:
    """Raise ``Invalid`` with all findings, if there are any."""
    findings = await preflight(client, root)
    if findings:
        raise Invalid(
            f"etcd at {client.endpoint} cannot carry a registry: " + "; ".join(findings),
            field="etcd",
        )


async def require_private(settings: EtcdSettings, otherwise: str) -> None:
    """Raise ``Invalid`` if a stranger could write to an etcd, and so become an admin."""
    for endpoint in settings.endpoints:
        if not endpoint.startswith("https://"):
            insecure_reason = "speaks no TLS"
        elif await _allows_anonymous_access(
            EtcdSettings(endpoints=(endpoint,), prefix=settings.prefix, ca=settings.ca)
        ):
            insecure_reason = "takes a write without credentials"
        else:
            continue
        raise Invalid(
            f"etcd: {endpoint} {insecure_reason}, and whoever writes there is an admin of this registry: "
            f"secure that etcd, or {otherwise}",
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
    _NO_SPACE: "space: etcd is full: compact and defragment it, then disarm its alarm",
    _CORRUPT: "corrupt: etcd has found that its members differ: repair it first",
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
