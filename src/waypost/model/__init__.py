"""The data model of the registry: services, instances, health and changes.

An ``Instance`` is one running copy of a service, as its provider has registered it. A ``Record``
adds the state that the registry maintains, such as the health and the session. Both are immutable,
so the catalog, the history, snapshots and responses can share a record without copies or locks.

The changes of all services share one sequence of revisions. An *incarnation* is a number that the
registry increases whenever another process takes over an instance's id.

An instance is identified by ``(service, id)``. Service names are case-insensitive but are displayed
as they were registered, so ``Orders`` and ``orders`` are the same service. A name can be any text
without control characters, but only DNS labels work with every API. A name may have a namespace, as
in ``team-a/orders``, which can also be written as ``orders.service.team-a.ns``.

An instance is suspect if the registry has stopped hearing from it. It is *pickable* if it is
passing or warning, has a weight above 0, and is not suspect.

This module performs no I/O and reads no clock. ``validate_instance`` enforces the limits on an
instance when it enters the registry, and later code relies on that.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Literal, NewType
lazy from ipaddress import IPv6Address

import msgspec

from waypost.errors import Invalid, shortened
from waypost.model._caches import valid_hosts, valid_keys, valid_services, valid_texts
from waypost.model._limits import (
    HOST_CHARS_MAX,
    ID_CHARS_MAX,
    META_PAIRS_MAX,
    META_VALUE_CHARS_MAX,
    NACOS_META_CHARS_MAX,
    NAME_CONTROLS,
    NOTES_CHARS_MAX,
    NUMBER_MAX,
    PORTS_MAX,
    SERVICE_CHARS_MAX,
    TAGS_CHARS_MAX,
    TAGS_MAX,
    TEXT_CHARS_MAX,
    TTL_MS_MAX,
    TTL_MS_MIN,
    WEIGHT_MAX,
    WHY_CHARS_MAX,
)
from waypost.model._names import dotted_name as dotted_name
from waypost.model._names import namespace_of as namespace_of
from waypost.model._names import qualified as qualified
from waypost.model._names import validate_namespace as validate_namespace
from waypost.model._names import written_name as written_name

__all__ = [
    "Cause",
    "Change",
    "ChangeKind",
    "Health",
    "HealthFilter",
    "Instance",
    "InstanceId",
    "LoadReport",
    "Record",
    "Revision",
    "Role",
    "ServiceName",
    "SessionId",
    "Silence",
    "SilenceSource",
    "Source",
    "WatchEvent",
]

ServiceName = str
"""A service name in canonical form, as returned by ``validate_service``."""
InstanceId = str
"""The id of an instance, which is unique within its service."""
InstanceKey = tuple[ServiceName, InstanceId]
"""The identity of an instance, which stays the same across incarnations."""
SessionId = str
"""The id of the session or lease that keeps instances registered."""
Revision = int
"""The position of a change in the registry's log.

All services share one increasing sequence of revisions. A watch uses its last revision to resume
after a reconnect.
"""
Attachment = NewType("Attachment", int)
"""A fencing token that is assigned each time a session is attached to a connection.

A higher number invalidates all earlier attachments of the same session. Numbers from different
sessions are not comparable. An attachment number is not a revision, and may be greater than the
current revision.
"""

Health = Literal["starting", "passing", "warning", "critical", "draining"]
"""The health state of an instance. Only "passing" and "warning" instances receive calls."""
HEALTHS: tuple[Health, ...] = ("starting", "passing", "warning", "critical", "draining")
Cause = Literal[
    "",
    "removed",
    "crashed",
    "lost",
    "maintenance",
    "maintenance_down",
    "nacos_disabled",
    "nacos_unhealthy",
    "eureka_disabled",
    "eureka_unknown",
    "eureka_override_up",
    "eureka_override_down",
    "eureka_override_starting",
    "eureka_override_out_of_service",
]
"""The reason for a removal, or for the health that was set on an instance. It is usually "".

An instance is "removed" on request, "crashed" if its provider has reported a crash, and otherwise
"lost". "maintenance_down" is a maintenance that Eureka clients see as DOWN. The values for Nacos
and Eureka preserve states of those APIs that ``Health`` does not distinguish.
"""
SilenceSource = Literal["session", "ttl", "check", "timeout", "restore"]
"""The detector that has made an instance suspect. See ``Silence``."""
Role = Literal["serving", "spare", "down"]
"""Whether an instance gets calls ("serving"), would if others failed ("spare"), or cannot."""
ChangeKind = Literal["up", "changed", "down"]
"""Whether an instance was added ("up"), modified ("changed") or removed ("down")."""
Source = Literal["leader", "follower", "cache", "disk"]
"""The origin of a result: a registry node, or the client's in-memory or on-disk cache."""

NOTES_KEY = "consul"
"""The ``meta`` key that stores Consul fields that have no equivalent in ``Instance``.

This key does not count as a metadata pair, and its value may be longer than other values.
"""
NACOS_NAME_KEY = "nacos.service"
"""The ``meta`` key that stores the Nacos service name.

If an instance has this key, only the total size of its metadata is limited.
"""
NACOS_ALIAS_KEY = "nacos.alias"
"""The ``meta`` key for a second service name under which Nacos clients find the instance."""
MTLS_KEY = "waypost-mtls"
"""The ``meta`` key of an instance that ``waypost run --mtls`` serves with mutual TLS."""
SITE_KEY = "waypost-site"
"""The ``meta`` key that holds the site name of an instance from another site."""
AS_OF_KEY = "waypost-site-as-of"
"""The ``meta`` key that is set on an instance from another site while that site is unreachable.

Its value is the Unix time of the last contact with the site, in milliseconds.
"""
AT_SITE = "\0"
"""The separator that joins a service name and a site name. Service names cannot contain it."""
TTL_MS_DEFAULT = 10_000
"""The default TTL of an instance's lease.

The TTL is long enough to tolerate brief stalls, and short enough that a hung provider is suspect
within seconds.
"""
GRACE_MS_DEFAULT = 2_000
"""The default grace period, which is how long a session survives after its connection breaks.

The period gives the client enough time to reconnect to another node.
"""
NO_PORT = 1
"""The placeholder port for an instance that was registered without a port.

Port 1 belongs to the obsolete tcpmux protocol, so real services do not use it.
"""

_CONTROL = re.compile(f"[{NAME_CONTROLS}]")
_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:@-]{0,127}")
_match_id = _ID.fullmatch
_HOST = re.compile(r"[A-Za-z0-9:._%-]{1,253}")
_DOTTED_NUMBERS = re.compile(r"[0-9]*\.[0-9.]*")
_OCTET = "(?:25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_IPV4 = re.compile(rf"{_OCTET}(?:\.{_OCTET}){{3}}")

_CACHED_NAMES = 4_096
"""The maximum number of entries in each ``valid_*`` cache of values that have passed validation.

A full cache is cleared, so clients cannot exhaust memory by sending many distinct values.
"""
_CACHED_NAME_CHARS = 256
"""The maximum length of a service name in the validation cache.

Longer names are not cached, because they would use too much memory.
"""


class Instance(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One running copy of a service, as registered by its provider.

    Attributes:
        service: The service name, in canonical (lowercase) form once registered.
        id: The instance id, which is unique within the service.
        host: The host name or IP address that consumers connect to.
        port: The port that consumers connect to.
        weight: The share of traffic relative to other instances. A weight of 0 drains the instance,
            and None counts as 1.
        zone: The availability zone of the instance.
        version: The version of the software that the instance runs.
        tags: Labels that consumers can filter by.
        meta: Key-value pairs that consumers can read and filter by.
        ports: Additional ports by name, such as ``{"metrics": 9100}``.
        incarnation: A number that increases whenever another process takes over the id. Registering
            with 0 makes the registry assign a new incarnation.
        node: The machine or agent that hosts the instance, if any. The node's health checks also
            apply to the instance.
        name: The service name as it was registered, such as "Orders", or "" if it equals
            ``service``.
    """

    service: ServiceName
    id: InstanceId
    host: str
    port: int
    weight: float | None = None
    zone: str = ""
    version: str = ""
    tags: tuple[str, ...] = ()
    meta: dict[str, str] = {}
    ports: dict[str, int] = {}
    incarnation: int = 0
    node: str = ""
    name: str = ""

    @property
    def shown_service(self) -> str:
        """The service name with the capitalization that it was registered with."""
        return self.name or self.service


class Silence(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The reason why an instance is suspect.

    Attributes:
        source: "session" if its connection is lost or its lease has ended, "ttl" if its TTL check
            has expired, "check" if its agent is silent or a probe cannot reach it, "timeout" if its
            check times out while no other instance is healthy, and "restore" if it comes from a
            backup.
        heard_ms: The cluster time at which the instance was last heard, in milliseconds.
        lease_ms: The time within which the registry expects to hear from it, in milliseconds.
    """

    source: SilenceSource
    heard_ms: int
    lease_ms: int

    @property
    def is_of_checks(self) -> bool:
        """Whether only the instance's health checks are silent."""
        return self.source in ("ttl", "check", "timeout")


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An instance together with the state that the registry maintains for it.

    Attributes:
        instance: The instance as registered by its provider.
        health: The current health state.
        since_ms: The cluster time at which ``health`` last changed, in milliseconds.
        why: The human-readable reason for the current health state, or "".
        suspect: Whether the registry has stopped hearing from the instance. A suspect
            instance is used only if no other instance is available.
        session: The session that keeps the instance registered, or "" for a permanent instance.
        revision: The revision of the latest change, in the log of the instance's own site.
        silence: The details about a suspect instance, or None.
        cause: The reason in a form that programs can compare, unlike ``why``.
        has_failed_check: Whether the instance has answered one of its checks with a failure.
            A timeout or a refused connection does not count.
    """

    instance: Instance
    health: Health
    since_ms: int
    why: str
    suspect: bool
    session: SessionId
    revision: Revision
    silence: Silence | None = None
    cause: Cause = ""
    has_failed_check: bool = False

    @property
    def site(self) -> str:
        """The site where the instance is registered, or "" for the local site."""
        return self.instance.meta.get(SITE_KEY, "")


class Change(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A change to one instance.

    Attributes:
        revision: The revision of the change. Changes that were committed together share it.
        kind: Whether the instance was added ("up"), modified ("changed") or removed ("down").
        record: The record after the change. For "down", this is the last record, with the reason
            for the removal in ``why`` and ``cause``.
        at_ms: The cluster time of the change, in milliseconds, or 0 if it is unknown.
        by: The identity that made the change. It is empty unless the watcher has permission to
            operate the service.
    """

    revision: Revision
    kind: ChangeKind
    record: Record
    at_ms: int
    by: str = ""


class WatchEvent(Change, frozen=True, gc=False):
    """A ``Change`` that a watch reports, with the instance's role.

    If a split, a rollout or another instance changes only the role, ``kind`` is "changed" and
    ``record`` is the same as before.

    Attributes:
        role: The role after the change. Call the instances that are "serving".
    """

    role: Role = "down"


class LoadReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The load on one process of an instance since its previous report.

    Attributes:
        service: The service name.
        id: The instance id.
        completed: The number of requests that succeeded.
        failed: The number of requests that failed.
        open_s: The total time that requests were in progress, in seconds, including requests that
            have not finished yet.
        open: The number of requests that are currently running or queued. Model servers report only
            this field.
        process: A number that distinguishes the worker processes of an instance.
    """

    service: ServiceName
    id: InstanceId
    completed: int = 0
    failed: int = 0
    open_s: float = 0.0
    open: float = 0.0
    process: int = 0


HealthFilter = Literal["resolvable", "any"] | Health
"""A health state to match, "resolvable" for the usable instances, or "any" for all."""


class Query(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A filter for the instances of a service. An instance must meet all conditions.

    Attributes:
        health: The health state to match. The default, "resolvable", matches the healthy instances,
            or the suspect ones if none is healthy. If traffic is split between versions, this
            applies to each version that has a share. The other versions match only if no version
            with a share has a matching instance. "any" matches all.
        tags: Tags that an instance must all have.
        zone: The required zone, or "" for any zone.
        version: The required version, or "" for any version.
        meta: Pairs that an instance's metadata must all contain.
    """

    health: HealthFilter = "resolvable"
    tags: tuple[str, ...] = ()
    zone: str = ""
    version: str = ""
    meta: dict[str, str] = {}

    @property
    def is_plain(self) -> bool:
        """Whether every field has its default value, which is the common case."""
        return self.health == "resolvable" and not (
            self.tags or self.zone or self.version or self.meta
        )


PLAIN_QUERY = Query()


def is_pickable(record: Record) -> bool:
    """Return True if a consumer may pick this instance for a new call."""
    return (
        record.health in ("passing", "warning")
        and not record.suspect
        and record.instance.weight != 0
    )


def is_resolvable(record: Record) -> bool:
    """Return True if the instance is pickable, or would be if it were not suspect.

    A suspect instance may only have lost its connection to the registry, so it is better than an
    empty result or another version.
    """
    return record.health in ("passing", "warning") and record.instance.weight != 0


def is_drained(record: Record) -> bool:
    """Return True if a provider or an operator has taken an instance out of use."""
    return record.health == "draining" or record.instance.weight == 0


def validate_service(name: str) -> ServiceName:
    """Return the canonical form of a service name, or raise ``Invalid`` if it is malformed."""
    service = valid_services.get(name)
    if service is not None:
        return service

    if _CONTROL.search(name) or not name.strip(" "):
        raise Invalid(
            f"{_quoted(name)} is not a valid service name. Use non-empty text without control "
            "characters, preferably a DNS label such as 'orders' or 'team-a/orders'.",
            field="service",
        )

    # Convert to lowercase first, because ``written_name`` recognizes only ASCII names. ``lower``
    # turns the Kelvin sign into "k", so the other order could leave a name in its dotted form.
    service = written_name(name.lower())
    if len(name) <= _CACHED_NAME_CHARS:
        if len(valid_services) >= _CACHED_NAMES:
            valid_services.clear()
        valid_services[name] = service
    return service


def registered_name(records: Iterable[Record]) -> str:
    """Return the service name as it was spelled when the oldest instance was registered.

    The result is "" if that instance used the canonical name.
    """
    return min(records, key=lambda record: record.instance.incarnation).instance.name


def validate_instance_id(instance_id: str) -> None:
    """Raise ``Invalid`` unless the text is a valid instance id."""
    if not _ID.fullmatch(instance_id):
        raise Invalid(
            f"{_quoted(instance_id)} is not a valid instance id. Use 1 to {ID_CHARS_MAX} letters, "
            "digits, '.', '_', ':', '@' or '-', starting with a letter or digit.",
            field="id",
        )


def validate_host(host: str) -> None:
    """Raise ``Invalid`` unless the text is a host name or an IP address."""
    if host in valid_hosts:
        return

    address, _, port = host.rpartition(":")
    is_bare_ipv6 = ":" in address and not address.endswith("]")  # The "1" in "::1" is no port.
    if "://" in host:
        problem = "is a URL. Pass the host name and the port separately."
    elif port.isdecimal() and address and not is_bare_ipv6:
        problem = (
            f"includes a port. Pass {address.strip('[]')!r} as the host, and the port separately."
        )
    elif not _HOST.fullmatch(host) or (":" in host and not _is_ipv6(host)):
        problem = (
            "is not a host name or an IP address. Pass the address that consumers connect to, "
            f"without a port and with at most {HOST_CHARS_MAX} characters."
        )
    elif is_malformed_ipv4(host):
        problem = "is not an IP address. Write four numbers from 0 to 255, without leading zeros."
    else:
        _remember(valid_hosts, host)
        return
    raise Invalid(f"The host {_quoted(host)} {problem}", field="host")


def is_malformed_ipv4(host: str) -> bool:
    """Return True for numbers with dots that are no IPv4 address, and so no host name either.

    One number alone may be a name, such as that of a container.
    """
    return _DOTTED_NUMBERS.fullmatch(host) is not None and _IPV4.fullmatch(host) is None


def _is_ipv6(host: str) -> bool:
    try:
        IPv6Address(host)
    except ValueError:
        return False
    return True


def validate_instance(instance: Instance) -> Instance:
    """Validate an instance, and return it with its service name in canonical form.

    Raises:
        Invalid: A field is malformed or exceeds its limit.
    """
    service = valid_services.get(instance.service) or validate_service(instance.service)
    if service != instance.service:  # Keep the registered spelling in ``name``, for display.
        name = written_name(instance.service)
        instance = msgspec.structs.replace(
            instance, service=service, name="" if name == service else name
        )
    elif instance.name and validate_service(instance.name) != service:
        raise Invalid(
            f"The name {_quoted(instance.name)} is not a spelling of the service "
            f"{_quoted(service)}. Omit the name.",
            field="name",
        )

    if len(service) > SERVICE_CHARS_MAX:
        raise Invalid(
            f"The service name has {len(service)} characters, but the limit is "
            f"{SERVICE_CHARS_MAX}. Use a shorter name.",
            field="service",
        )

    # Valid values are the common case. The checks before the calls below save a function call for
    # them, and the ``valid_*`` caches hold the values that have passed before.
    if _match_id(instance.id) is None:
        validate_instance_id(instance.id)
    if instance.host not in valid_hosts:
        validate_host(instance.host)
    if not 1 <= instance.port <= 65_535:
        raise Invalid(
            f"The port must be between 1 and 65535, not {instance.port}. Pass the port that the "
            "service listens on.",
            field="port",
        )

    weight = instance.weight
    if weight is not None and not (0 <= weight <= WEIGHT_MAX):
        raise Invalid(
            f"The weight must be between 0 and {WEIGHT_MAX}, not {weight}. Use 0 to drain the "
            "instance, or omit the weight for the default of 1.",
            field="weight",
        )

    if instance.zone not in valid_texts:
        _validate_text("zone", instance.zone)
    if instance.version not in valid_texts:
        _validate_text("version", instance.version)
    if instance.tags:
        _validate_tags(instance.tags)
    if instance.meta:
        _validate_meta(instance.meta)
    if instance.ports:
        _validate_ports(instance.ports)
    if instance.node not in valid_texts:
        _validate_text("node", instance.node)

    if not 0 <= instance.incarnation <= NUMBER_MAX:
        raise Invalid(
            f"The incarnation {instance.incarnation} is out of range. Omit it to get a new one.",
            field="incarnation",
        )
    return instance


def validate_query(query: Query) -> None:
    """Raise ``Invalid`` if a query has more or longer conditions than any instance can meet."""
    _validate_tags(query.tags)

    meta_chars = sum(map(len, query.meta)) + sum(map(len, query.meta.values()))
    for field, size, limit in (
        ("zone", len(query.zone), TEXT_CHARS_MAX),
        ("version", len(query.version), TEXT_CHARS_MAX),
        ("meta", meta_chars, 2 * NACOS_META_CHARS_MAX),
    ):
        if size > limit:
            raise Invalid(
                f"The query's {field} has {size} characters, but the limit is {limit}. Shorten it.",
                field=field,
            )

    if len(query.meta) > META_PAIRS_MAX:
        raise Invalid(
            f"The query has {len(query.meta)} metadata pairs, but the limit is {META_PAIRS_MAX}. "
            "Filter by fewer pairs.",
            field="meta",
        )


def validate_ttl(ttl_ms: float) -> None:
    """Raise ``Invalid`` if a lease duration is out of range. A TTL of 0 means no lease."""
    if ttl_ms != 0 and not TTL_MS_MIN <= ttl_ms <= TTL_MS_MAX:
        raise Invalid(
            f"The ttl must be between {TTL_MS_MIN / 1000:g} s and {TTL_MS_MAX // 3_600_000} h, "
            f"not {ttl_ms / 1000:g} s. Use the default of {TTL_MS_DEFAULT // 1000} s, or 0 to "
            "register without a lease.",
            field="ttl",
        )


def validate_why(why: str) -> None:
    """Raise ``Invalid`` if the reason for a health state is too long."""
    if len(why) > WHY_CHARS_MAX:
        raise Invalid(
            f"The reason in 'why' has {len(why)} characters, but the limit is {WHY_CHARS_MAX}. "
            "Shorten it.",
            field="why",
        )


def _validate_text(field: str, text: str) -> None:
    if len(text) > TEXT_CHARS_MAX or not text.isprintable():
        raise Invalid(
            f"The {field} {_quoted(text)} is invalid. Use at most {TEXT_CHARS_MAX} printable "
            "characters.",
            field=field,
        )
    _remember(valid_texts, text)


def _validate_tags(tags: tuple[str, ...]) -> None:
    if len(tags) > TAGS_MAX or len("".join(tags)) > TAGS_CHARS_MAX:
        raise Invalid(
            f"There are {len(tags)} tags with {sum(map(len, tags))} characters, but the limits "
            f"are {TAGS_MAX} tags and {TAGS_CHARS_MAX} characters. Use fewer or shorter tags.",
            field="tags",
        )


def _validate_meta(meta: Mapping[str, str]) -> None:
    if NACOS_NAME_KEY in meta:
        _validate_nacos_meta(meta)
        return

    count = len(meta) - 1 if NOTES_KEY in meta else len(meta)
    if count > META_PAIRS_MAX:
        raise Invalid(
            f"The metadata has {count} pairs, but the limit is {META_PAIRS_MAX}. Store the data "
            "elsewhere and register only its address.",
            field="meta",
        )

    for key, value in meta.items():
        if key not in valid_keys:
            _validate_meta_key(key)
        limit = NOTES_CHARS_MAX if key == NOTES_KEY else META_VALUE_CHARS_MAX
        if len(value) > limit:
            raise Invalid(
                f"The metadata value for {_quoted(key)} has {len(value)} characters, but the "
                f"limit is {limit}. Use a shorter value.",
                field="meta",
            )


def _validate_nacos_meta(meta: Mapping[str, str]) -> None:
    size = sum(map(len, meta)) + sum(map(len, meta.values()))
    if size > NACOS_META_CHARS_MAX:
        raise Invalid(
            f"The metadata has {size} characters in total, but the limit is "
            f"{NACOS_META_CHARS_MAX}. Store the data elsewhere and register only its address.",
            field="meta",
        )

    for key in meta:
        if key in valid_keys:
            continue
        is_only_too_long = len(key) > TEXT_CHARS_MAX and key.isprintable()
        if not is_only_too_long:  # Only the total size is limited.
            _validate_meta_key(key)


def _validate_meta_key(key: str) -> None:
    if not key or len(key) > TEXT_CHARS_MAX or not key.isprintable():
        raise Invalid(
            f"The metadata key {_quoted(key)} is invalid. Use 1 to {TEXT_CHARS_MAX} printable "
            "characters.",
            field="meta",
        )
    _remember(valid_keys, key)


def _validate_ports(ports: Mapping[str, int]) -> None:
    if len(ports) > PORTS_MAX:
        raise Invalid(
            f"There are {len(ports)} named ports, but the limit is {PORTS_MAX}. Use fewer ports.",
            field="ports",
        )

    for name, port in ports.items():
        if not 1 <= len(name) <= TEXT_CHARS_MAX or not 1 <= port <= 65_535:
            raise Invalid(
                f"The named port {_quoted(name)}={port} is invalid. Use a name of 1 to "
                f"{TEXT_CHARS_MAX} characters and a port between 1 and 65535.",
                field="ports",
            )


def _remember(valid: set[str], value: str) -> None:
    """Add a value to a validation cache, after clearing the cache if it is full."""
    if len(valid) >= _CACHED_NAMES:
        valid.clear()
    valid.add(value)


def _quoted(text: str) -> str:
    return repr(shortened(text, 80))
