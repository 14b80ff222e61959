"""Convert between Waypost instances and Nacos hosts.

A cluster other than ``DEFAULT`` becomes the zone. A disabled host is draining, and an unhealthy
host is critical.

Some details of a host have no field in an instance, such as the brackets around an IPv6 address or
a port of 0. ``instance_of`` records them under reserved metadata keys, from which ``host_of``
restores them.

Nacos clients keep an instance's facts in the metadata (see ``_compat.facts``).
"""

import re
from collections.abc import Mapping
from hashlib import sha256
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.schemes import SCHEMES, scheme_of
from waypost._compat.facts import additions, facts_of, with_facts
from waypost._compat.listings import weights_to_restore
from waypost._compat.nacos.names import (
    BRACKETS_KEY,
    NAME_KEYS,
    NO_CLUSTER_KEY,
    NO_PORT_KEY,
    OWN_ID_KEY,
    PUBLIC,
    NacosName,
)
from waypost.model import (
    AS_OF_KEY,
    NACOS_NAME_KEY,
    NO_PORT,
    NOTES_KEY,
    SITE_KEY,
    Cause,
    Health,
    Instance,
    InstanceId,
    Record,
    ServiceName,
    validate_instance,
)
from waypost.model._limits import WEIGHT_MAX

DEFAULT_CLUSTER: Final = "DEFAULT"
BEAT_MS: Final = 5_000  # Nacos's default heartbeat interval.
# By default, Nacos marks a host unhealthy after so long without a heartbeat.
LEASE_MS: Final = 15_000
DELETE_MS: Final = 30_000  # After so long without one, it removes the host.
_RESERVED_KEYS: Final = NAME_KEYS | {NOTES_KEY, SITE_KEY, AS_OF_KEY}
_READABLE_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:-]{,110}")


class Host(msgspec.Struct, frozen=True, rename="camel", gc=False):
    ip: str
    port: int
    weight: float = 1.0
    healthy: bool = True
    enabled: bool = True
    ephemeral: bool = True
    cluster_name: str | None = None
    # Spring Cloud Alibaba, for example, sends null for an address that the machine does not have.
    metadata: dict[str, str | None] | None = None
    instance_id: str | None = None
    service_name: str | None = None

    @property
    def bare_ip(self) -> str:
        """The address without the brackets that some clients put around an IPv6 address."""
        return self.ip[1:-1] if self.ip.startswith("[") and self.ip.endswith("]") else self.ip

    @property
    def own_weight(self) -> float:
        """The weight to store.

        A list may show another weight than the registered one, to apply a traffic split. If the
        client has copied this host from such a list, the result is the registered weight.
        """
        registered = weights_to_restore(self.weight, self.metadata or {})
        weight = registered[0] if registered else self.weight
        return min(weight, float(WEIGHT_MAX))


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
        is_number = text.isdecimal() and len(text) < 19  # 18 digits fit in 63 bits.
        if is_number and int(text) > 0:
            return int(text)
        return default

    suspect_ms = setting("heart.beat.timeout", LEASE_MS)
    delete_ms = setting("ip.delete.timeout", max(DELETE_MS, suspect_ms))
    return setting("heart.beat.interval", BEAT_MS), suspect_ms, delete_ms


def id_of(name: NacosName, host: Host) -> InstanceId:
    """Return the Waypost id for a Nacos instance.

    As in Nacos, the id is derived from the service name, address and cluster.
    """
    text = f"{host.bare_ip}:{host.port}:{host.cluster_name or DEFAULT_CLUSTER}"
    if not _READABLE_ID.fullmatch(text):
        text = sha256(text.encode()).hexdigest()[:24]
    return f"{text}@{name.digest}"


def meta_of(metadata: Mapping[str, str | None] | None) -> dict[str, str]:
    """Return a Nacos instance's metadata, without null values and reserved keys."""
    pairs = (metadata or {}).items()
    return {
        key: value
        for key, value in pairs
        if key and value is not None and key not in _RESERVED_KEYS
    }


def instance_of(name: NacosName, host: Host, service: ServiceName) -> Instance:
    """Convert a Nacos instance to a Waypost instance, or raise ``Invalid``.

    ``service`` must be either ``name.plain`` or ``name.hashed``.
    """
    meta = name.meta_in(service) | meta_of(host.metadata)
    if host.bare_ip != host.ip:
        meta[BRACKETS_KEY] = "true"
    if host.port == 0:
        meta[NO_PORT_KEY] = "true"
    # An id with "#" was generated by a server, and the client has copied it from a list.
    if host.instance_id and "#" not in host.instance_id:
        meta[OWN_ID_KEY] = host.instance_id

    port = host.port or NO_PORT
    weight = host.own_weight

    # ``name.plain`` is lowercase. Register the original spelling instead, so that the other APIs
    # display it.
    if service == name.plain:
        service = name.name if name.namespace == PUBLIC else f"{name.namespace}/{name.name}"

    zone = host.cluster_name or ""
    if zone == DEFAULT_CLUSTER:
        zone = ""
    as_sent = Instance(
        service=service,
        id=id_of(name, host),
        host=host.bare_ip,
        port=port,
        weight=weight,
        zone=zone,
        version="",
        tags=(),
        meta=meta,
    )
    instance = with_facts(as_sent)

    # A zone that came from the metadata must not be shown as the host's cluster.
    if instance.zone != zone:
        instance = replace(instance, meta=instance.meta | {NO_CLUSTER_KEY: "true"})
    if is_dubbo(meta):  # Dubbo's "weight" key is a setting, and does not replace the field.
        instance = replace(instance, weight=weight)
    return validate_instance(instance)


def is_dubbo(meta: Mapping[str, object]) -> bool:
    """Return True for Dubbo's metadata, whose keys are settings and whose usual weight is 100."""
    return "dubbo" in meta or "dubbo.endpoints" in meta


def cluster_of(instance: Instance) -> str:
    """Return the cluster that a Nacos client has registered, or else ``DEFAULT``.

    Other zones are not shown as clusters, because several clients use only ``DEFAULT``.
    """
    has_cluster = NACOS_NAME_KEY in instance.meta and NO_CLUSTER_KEY not in instance.meta
    return instance.zone if has_cluster and instance.zone else DEFAULT_CLUSTER


def _metadata_of(instance: Instance, cluster: str) -> dict[str, str | None]:
    """Return a host's metadata: without internal keys, and with the instance's facts added."""
    meta = instance.meta
    if not is_dubbo(meta):
        facts = facts_of(instance)
        if instance.zone == cluster:
            del facts["zone"]
        scheme = scheme_of(instance)
        if scheme in SCHEMES:
            facts["kind"] = scheme
        meta = meta | additions(instance, facts, is_from_same_api=NACOS_NAME_KEY in meta)

    return {key: value for key, value in meta.items() if key not in NAME_KEYS and key != NOTES_KEY}


def health_of(host: Host) -> tuple[Health, str, Cause]:
    """Convert a host's ``enabled`` and ``healthy`` flags to a health, reason and cause."""
    if not host.enabled:
        return "draining", "its Nacos client registered it as not enabled", "nacos_disabled"
    if not host.healthy:
        return "critical", "its Nacos client registered it as not healthy", "nacos_unhealthy"
    return "passing", "", ""


def is_ephemeral(record: Record) -> bool:
    """Return True if the instance is tied to a client session."""
    return bool(record.session)


def host_of(name: NacosName, record: Record) -> ListedHost:
    """Convert a Waypost record to a Nacos instance, regardless of which API registered it."""
    instance = record.instance
    cluster = cluster_of(instance)
    beat_ms, suspect_ms, delete_ms = timeouts_ms(instance.meta)
    ip = f"[{instance.host}]" if BRACKETS_KEY in instance.meta else instance.host
    port = 0 if NO_PORT_KEY in instance.meta else instance.port

    return ListedHost(
        ip=ip,
        port=port,
        weight=1.0 if instance.weight is None else instance.weight,
        # In Nacos, a disabled instance stays healthy. Deployment scripts wait for that state.
        healthy=record.health in ("passing", "warning", "draining") and not record.suspect,
        enabled=record.health != "draining",
        ephemeral=is_ephemeral(record),
        cluster_name=cluster,
        metadata=_metadata_of(instance, cluster),
        instance_id=instance.meta.get(OWN_ID_KEY) or f"{ip}#{port}#{cluster}#{name.grouped}",
        service_name=name.grouped,
        instance_heart_beat_interval=beat_ms,
        instance_heart_beat_time_out=suspect_ms,
        ip_delete_timeout=delete_ms,
    )
