"""Convert between Waypost instances and Nacos instances, which Nacos also calls hosts.

A Nacos cluster maps to a zone, and the cluster ``DEFAULT`` maps to no zone. A disabled host is
draining, and an unhealthy host is critical.
"""

import re
from collections.abc import Mapping
from hashlib import sha256
from typing import Final

import msgspec

from waypost._server.interop.nacos.names import NAME_KEYS, PUBLIC, NacosName
from waypost.model import (
    AS_OF_KEY,
    NOTES_KEY,
    SITE_KEY,
    Health,
    Instance,
    InstanceId,
    Record,
    ServiceName,
    validate_instance,
)

DEFAULT_CLUSTER: Final = "DEFAULT"
BEAT_MS: Final = 5_000
"""Nacos's default heartbeat interval."""
LEASE_MS: Final = 15_000
"""Nacos's default time without a heartbeat before a host is marked unhealthy."""
DELETE_MS: Final = 30_000
"""Nacos's default time without a heartbeat before a host is removed."""
WHY_DISABLED: Final = "its Nacos client registered it as not enabled"
WHY_UNHEALTHY: Final = "its Nacos client registered it as not healthy"
_RESERVED_KEYS: Final = NAME_KEYS | {NOTES_KEY, SITE_KEY, AS_OF_KEY}
_READABLE_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:-]{,110}")


class Host(msgspec.Struct, frozen=True, rename="camel", gc=False):
    """An instance in Nacos's JSON format."""

    ip: str
    port: int
    weight: float = 1.0
    healthy: bool = True
    enabled: bool = True
    ephemeral: bool = True
    cluster_name: str | None = None
    metadata: dict[str, str | None] | None = None
    """The instance metadata.

    Values may be null. For example, Spring Cloud Alibaba sends null for an address that the machine
    does not have.
    """
    instance_id: str | None = None
    service_name: str | None = None


class ListedHost(Host, frozen=True, rename="camel", gc=False):
    """A Nacos instance as returned to clients, with additional heartbeat settings."""

    instance_heart_beat_interval: int = BEAT_MS
    instance_heart_beat_time_out: int = LEASE_MS
    ip_delete_timeout: int = DELETE_MS


def timeouts_ms(metadata: Mapping[str, str | None] | None) -> tuple[int, int, int]:
    """Return a Nacos instance's heartbeat interval, unhealthy timeout and removal timeout.

    The values are in milliseconds. They are read from the metadata, with Nacos's defaults as a
    fallback.
    """

    def setting(key: str, default: int) -> int:
        text = (metadata or {}).get(f"preserved.{key}") or ""
        return int(text) if text.isdecimal() and len(text) < 10 and int(text) else default

    suspect_ms = setting("heart.beat.timeout", LEASE_MS)
    delete_ms = setting("ip.delete.timeout", max(DELETE_MS, suspect_ms))
    return setting("heart.beat.interval", BEAT_MS), suspect_ms, delete_ms


def id_of(name: NacosName, host: Host) -> InstanceId:
    """Return the Waypost id for a Nacos instance.

    As in Nacos, the id is derived from the service name, address and cluster.
    """
    text = f"{host.ip}:{host.port}:{host.cluster_name or DEFAULT_CLUSTER}"
    if not _READABLE_ID.fullmatch(text):
        text = sha256(text.encode()).hexdigest()[:24]
    return f"{text}@{name.digest}"


def instance_of(name: NacosName, host: Host, service: ServiceName) -> Instance:
    """Convert a Nacos instance to a Waypost instance, or raise ``Invalid``.

    ``service`` must be either ``name.plain`` or ``name.hashed``.
    """
    meta = name.meta_in(service)
    for key, value in (host.metadata or {}).items():
        if key and value is not None and key not in _RESERVED_KEYS:
            meta[key] = value
    # ``name.plain`` is lowercase. Register the original spelling instead, so that the other APIs
    # display it.
    if service == name.plain:
        service = name.name if name.namespace == PUBLIC else f"{name.namespace}/{name.name}"
    zone = "" if host.cluster_name == DEFAULT_CLUSTER else host.cluster_name or ""
    return validate_instance(
        Instance(service, id_of(name, host), host.ip, host.port, host.weight, zone, "", (), meta)
    )


def health_of(host: Host) -> tuple[Health, str]:
    """Convert a Nacos instance's ``enabled`` and ``healthy`` flags to a health and reason."""
    if not host.enabled:
        return "draining", WHY_DISABLED
    return ("passing", "") if host.healthy else ("critical", WHY_UNHEALTHY)


def is_ephemeral(record: Record) -> bool:
    """Return True if the instance is tied to a client session.

    This includes a suspect instance whose session has expired and that is waiting for eviction.
    """
    return bool(record.session) or record.suspect


def host_of(name: NacosName, record: Record) -> ListedHost:
    """Convert a Waypost record to a Nacos instance, regardless of which API registered it."""
    instance = record.instance
    cluster = instance.zone or DEFAULT_CLUSTER
    beat_ms, suspect_ms, delete_ms = timeouts_ms(instance.meta)
    return ListedHost(
        ip=instance.host,
        port=instance.port,
        weight=1.0 if instance.weight is None else instance.weight,
        healthy=record.health in ("passing", "warning") and not record.suspect,
        enabled=record.health != "draining",
        ephemeral=is_ephemeral(record),
        cluster_name=cluster,
        metadata={k: v for k, v in instance.meta.items() if k not in NAME_KEYS and k != NOTES_KEY},
        instance_id=f"{instance.host}#{instance.port}#{cluster}#{name.grouped}",
        service_name=name.grouped,
        instance_heart_beat_interval=beat_ms,
        instance_heart_beat_time_out=suspect_ms,
        ip_delete_timeout=delete_ms,
    )
