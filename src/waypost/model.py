"""The values of the registry: services, instances, their health, and changes to them.

An ``Instance`` is what a provider declares about itself.  A ``Record`` adds what the registry knows
about it: its health, since when and why, and the session that keeps it registered.  Both are
immutable, and a change creates a new record.  The catalog, the history, a snapshot that is being
written and every answer can therefore share one record without copies and without locks.

An instance is identified by ``(service, id)``.  Service names are looked up without regard to case
and shown as they were registered: ``Orders`` and ``orders`` are one service.  Any text without
control characters can be a name, but only DNS labels work with every door.  A namespace can precede
the label, as in ``team-a/orders``; ``orders.team-a`` is the same name in DNS order.

This module has no clock and no I/O.  All limits are defined here.  ``validate_instance`` checks
them where an instance enters the registry, and the code behind it does not check again.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Literal, NewType

import msgspec

from waypost.errors import Invalid

__all__ = [
    "Change",
    "ChangeKind",
    "Health",
    "HealthFilter",
    "Instance",
    "InstanceId",
    "LoadReport",
    "Query",
    "Record",
    "Revision",
    "ServiceName",
    "SessionId",
    "Source",
]

ServiceName = str
"""A service name as ``validate_service`` returns it: the same for every way to write the name."""
InstanceId = str
InstanceKey = tuple[ServiceName, InstanceId]
"""Which instance it is, over all of its incarnations."""
SessionId = str
Revision = int
"""The log index of a change.  It only grows, over all services, and a watch can resume from it."""
Attachment = NewType("Attachment", int)
"""The number of one attach of a session.  The latest attach fences all earlier ones.

Compare attachments of the same session only.  They are drawn like incarnations, which run ahead of
the revision when one write registers many instances.
"""

Health = Literal["starting", "passing", "warning", "critical", "draining"]
HEALTHS: tuple[Health, ...] = ("starting", "passing", "warning", "critical", "draining")
ChangeKind = Literal["up", "changed", "down"]
Source = Literal["leader", "follower", "cache", "disk"]

ID_CHARS_MAX = 128
HOST_CHARS_MAX = 253
TEXT_CHARS_MAX = 253
META_PAIRS_MAX = 64
META_VALUE_CHARS_MAX = 512
NOTES_KEY = "consul"
"""Key in ``meta`` for what a door keeps and no field here holds.  The limits do not apply to it."""
NACOS_NAME_KEY = "nacos.service"
"""Key in ``meta`` for a service's name in Nacos.  With it, only the total size is limited."""
NACOS_ALIAS_KEY = "nacos.alias"
"""Key in ``meta`` for another service, under whose name Nacos' clients find the instance."""
NACOS_META_CHARS_MAX = META_PAIRS_MAX * META_VALUE_CHARS_MAX
SITE_KEY = "waypost-site"
"""Key in ``meta`` with which a node marks the instances of another site."""
AS_OF_KEY = "waypost-site-as-of"
"""While the link to that site is down: when it was last heard, in milliseconds of Unix time."""
AT_SITE = "\0"
"""Joins a service and a site where a protocol names them apart.  No service has it in its name."""
WEIGHT_MAX = 65_535
WHY_CHARS_MAX = 512
TTL_MS_MIN = 500
TTL_MS_MAX = 24 * 3600 * 1000
TTL_MS_DEFAULT = 10_000
GRACE_MS_DEFAULT = 2_000
INSTANCES_PER_SERVICE_MAX = 100_000
NO_PORT = 1
"""Stands for "no port" where a protocol allows instances without one (1 is tcpmux, unused)."""

_LABEL = r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?"
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\ufffd]")
_NAMESPACED = re.compile(rf"{_LABEL}/{_LABEL}")
_DOTTED = re.compile(rf"({_LABEL})\.({_LABEL})")
_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:@-]{0,127}")
_match_id = _ID.fullmatch
_HOST = re.compile(r"[A-Za-z0-9:._%-]{1,253}")

# Values that many instances share are validated once: a lookup costs a quarter of a validation.
_valid_services: dict[str, ServiceName] = {}
_CACHED_NAMES = 4_096
_CACHED_NAME_CHARS = 256
"""Longer values are validated each time, so that they do not fill the memory."""
_valid_hosts: set[str] = set()
_valid_texts: set[str] = {""}
_valid_keys: set[str] = set()


class Instance(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One running copy of a service, as its provider declares it."""

    service: ServiceName
    id: InstanceId
    host: str
    port: int
    weight: float | None = None
    """Share of the traffic relative to the other instances.  0 drains it; None means unknown."""
    zone: str = ""
    version: str = ""
    tags: tuple[str, ...] = ()
    meta: dict[str, str] = {}
    ports: dict[str, int] = {}
    """Further ports by name, such as ``{"metrics": 9100}``."""
    incarnation: int = 0
    """Grows each time another process takes over the id.  0 asks the registry for a new one."""
    node: str = ""
    """The machine or agent that it runs on, if any.  The health checks of that node apply to it."""
    name: str = ""
    """The service's name as it was registered, if that differs from ``service``: ``Orders``."""

    @property
    def shown_service(self) -> str:
        """The service's name as it was registered."""
        return self.name or self.service


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An instance and what the registry knows about it."""

    instance: Instance
    health: Health
    since_ms: int
    """Cluster time, in milliseconds, since which ``health`` has its present value."""
    why: str
    suspect: bool
    """Its connection was lost and its lease has not expired: used only if no other one is left."""
    session: SessionId
    """The session that keeps it registered; empty if only a deregistration removes it."""
    revision: Revision
    """The revision of its latest change, in the log of its own site."""

    @property
    def site(self) -> str:
        """The site where it is registered; empty if that is the one that was asked."""
        return self.instance.meta.get(SITE_KEY, "")


class Change(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One change of one instance, as a watch reports it."""

    revision: Revision
    kind: ChangeKind
    record: Record
    """The record after the change.  For ``down``, the last record, with the reason in ``why``."""
    at_ms: int
    """Cluster time of the change, in milliseconds."""
    by: str = ""
    """The identity that made it.  Only a watcher who may operate the service is told."""


class LoadReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How busy one process of an instance has been since its last report."""

    service: ServiceName
    id: InstanceId
    completed: int = 0
    """Requests that it has answered without failing."""
    failed: int = 0
    open_s: float = 0.0
    """The seconds for which requests were open, added up; those that still are count, too."""
    open: float = 0.0
    """Requests that run or wait now.  Model servers tell nothing else."""
    process: int = 0
    """Tells the workers of one instance apart."""


HealthFilter = Literal["resolvable", "any"] | Health


class Query(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Which instances of a service to return; by default, those that a consumer should use.

    An instance must meet all conditions.
    """

    health: HealthFilter = "resolvable"
    """``resolvable`` selects like that function; ``any`` returns all instances."""
    tags: tuple[str, ...] = ()
    """Tags that an instance must have, all of them."""
    zone: str = ""
    version: str = ""
    meta: dict[str, str] = {}
    """Pairs that an instance must have, all of them."""

    @property
    def is_plain(self) -> bool:
        """Whether it has no conditions, like most queries."""
        return self.health == "resolvable" and not (
            self.tags or self.zone or self.version or self.meta
        )


PLAIN_QUERY = Query()


def is_pickable(record: Record) -> bool:
    """Whether a consumer may choose this instance for a new call."""
    return (
        record.health in ("passing", "warning")
        and not record.suspect
        and record.instance.weight != 0
    )


def resolvable(records: Iterable[Record]) -> list[Record]:
    """Return the instances that a consumer should use: the pickable ones, or else the suspects.

    A suspect may only have lost its connection to the registry, so it is better than an empty
    answer when no other instance is left.
    """
    records = list(records)
    return [r for r in records if is_pickable(r)] or [
        r
        for r in records
        if r.suspect and r.health in ("passing", "warning") and r.instance.weight != 0
    ]


def validate_service(name: str) -> ServiceName:
    """Return the canonical form of a service name; raise ``Invalid`` if it is not a valid name."""
    service = _valid_services.get(name)
    if service is not None:
        return service
    if _CONTROL.search(name) or not name.strip(" "):
        raise Invalid(
            f"service: {_quoted(name)} is not a service name: use any text without control "
            "characters; letters, digits and inner hyphens suit DNS as well, such as 'orders', or "
            "'team-a/orders' in a namespace",
            field="service",
        )
    service = written_name(name).lower()
    if len(name) <= _CACHED_NAME_CHARS:
        if len(_valid_services) >= _CACHED_NAMES:
            _valid_services.clear()
        _valid_services[name] = service
    return service


def registered_name(records: Iterable[Record]) -> str:
    """Return the name under which a service is listed if its instances wrote it differently.

    The instance that was registered first decides.  Empty if it used the canonical name.
    """
    return min(records, key=lambda record: record.instance.incarnation).instance.name


def written_name(name: str) -> str:
    """Return a service name as given, except that ``orders.team-a`` becomes ``team-a/orders``."""
    found = "." in name and _DOTTED.fullmatch(name)
    return f"{found[2]}/{found[1]}" if found else name


def dotted_name(name: str) -> str:
    """Return a service name in DNS order, for protocols without slashes: ``orders.team-a``."""
    if not _NAMESPACED.fullmatch(name):
        return name
    namespace, _, label = name.partition("/")
    return f"{label}.{namespace}"


def validate_instance_id(instance_id: str) -> None:
    """Raise ``Invalid`` unless the text is a valid instance id."""
    if not _ID.fullmatch(instance_id):
        raise Invalid(
            f"id: {_quoted(instance_id)} is not an instance id: use 1 to {ID_CHARS_MAX} of "
            "letters, digits, '.', '_', ':', '@' and '-', starting with a letter or a digit",
            field="id",
        )


def validate_host(host: str) -> None:
    """Raise ``Invalid`` unless the text is a host name or an IP address."""
    if host in _valid_hosts:
        return
    address, _, port = host.rpartition(":")
    if "://" in host:
        what = "is a URL: give its host alone, and its port as the port"
    elif port.isdecimal() and address and (":" not in address or address.endswith("]")):
        what = f"has a port in it: give {address.strip('[]')!r}, and the port as the port"
    elif not _HOST.fullmatch(host) or (":" in host and not _is_ipv6(host)):
        what = (
            "is neither a host name nor an IP address: give what consumers should connect to, at "
            f"most {HOST_CHARS_MAX} characters, without a port"
        )
    else:
        _remember(_valid_hosts, host)
        return
    raise Invalid(f"host: {_quoted(host)} {what}", field="host")


def _is_ipv6(host: str) -> bool:
    from ipaddress import IPv6Address

    try:
        IPv6Address(host)
    except ValueError:
        return False
    return True


def validate_instance(instance: Instance) -> Instance:
    """Raise ``Invalid`` unless every field is within its limits.

    The error names the field, the limit and the remedy.  Returns the instance with the canonical
    name of its service.
    """
    service = _valid_services.get(instance.service) or validate_service(instance.service)
    if service != instance.service:
        name = written_name(instance.service)
        instance = msgspec.structs.replace(
            instance, service=service, name="" if name == service else name
        )
    elif instance.name and validate_service(instance.name) != service:
        raise Invalid(
            f"name: {_quoted(instance.name)} is not another way to write {_quoted(service)}: leave "
            "it out",
            field="name",
        )
    if _match_id(instance.id) is None:
        validate_instance_id(instance.id)
    if instance.host not in _valid_hosts:
        validate_host(instance.host)
    if not 1 <= instance.port <= 65_535:
        raise Invalid(
            f"port: {instance.port} is outside 1 to 65535: give the port that the service "
            "listens on",
            field="port",
        )
    weight = instance.weight
    if weight is not None and not (0 <= weight <= WEIGHT_MAX):
        raise Invalid(
            f"weight: {weight} is outside 0 to {WEIGHT_MAX}: give 0 to drain, or leave it out "
            "when it is unknown",
            field="weight",
        )
    if instance.zone not in _valid_texts:
        _validate_text("zone", instance.zone)
    if instance.version not in _valid_texts:
        _validate_text("version", instance.version)
    if instance.meta:
        _validate_meta(instance.meta)
    if instance.ports:
        _validate_ports(instance.ports)
    if instance.node not in _valid_texts:
        _validate_text("node", instance.node)
    if instance.incarnation < 0:
        raise Invalid(
            f"incarnation: {instance.incarnation} is negative: leave it out to get a new one",
            field="incarnation",
        )
    return instance


def validate_ttl(ttl_ms: float) -> None:
    """Raise ``Invalid`` unless a lease may last that long.  0 means no lease."""
    if ttl_ms != 0 and not TTL_MS_MIN <= ttl_ms <= TTL_MS_MAX:
        raise Invalid(
            f"ttl: {ttl_ms / 1000:g} s is outside {TTL_MS_MIN / 1000:g} s to "
            f"{TTL_MS_MAX // 3_600_000} h: the default of {TTL_MS_DEFAULT // 1000} s suits most; "
            "0 registers without a lease",
            field="ttl",
        )


def validate_why(why: str) -> None:
    """Raise ``Invalid`` if the reason for a health is too long."""
    if len(why) > WHY_CHARS_MAX:
        raise Invalid(
            f"why: {len(why)} characters, at most {WHY_CHARS_MAX}: give its first lines",
            field="why",
        )


def _validate_text(field: str, text: str) -> None:
    if len(text) > TEXT_CHARS_MAX or not text.isprintable():
        raise Invalid(
            f"{field}: {_quoted(text)} must be at most {TEXT_CHARS_MAX} printable characters",
            field=field,
        )
    _remember(_valid_texts, text)


def _validate_meta(meta: Mapping[str, str]) -> None:
    if NACOS_NAME_KEY in meta:
        _validate_nacos_meta(meta)
        return
    if len(meta) > META_PAIRS_MAX and (count := len(meta) - (NOTES_KEY in meta)) > META_PAIRS_MAX:
        raise Invalid(
            f"meta: {count} pairs given, at most {META_PAIRS_MAX}: a registry is not a store; "
            "keep the rest elsewhere and register its address",
            field="meta",
        )
    for key, value in meta.items():
        if key not in _valid_keys:
            _validate_meta_key(key)
        if len(value) > META_VALUE_CHARS_MAX and key != NOTES_KEY:
            raise Invalid(
                f"meta: the value of {_quoted(key)} has {len(value)} characters, at most "
                f"{META_VALUE_CHARS_MAX}",
                field="meta",
            )


def _validate_nacos_meta(meta: Mapping[str, str]) -> None:
    size = 0
    for key, value in meta.items():
        if key not in _valid_keys and (len(key) <= TEXT_CHARS_MAX or not key.isprintable()):
            _validate_meta_key(key)
        size += len(key) + len(value)
    if size > NACOS_META_CHARS_MAX:
        raise Invalid(
            f"meta: {size} characters in all, at most {NACOS_META_CHARS_MAX}: keep the rest "
            "elsewhere and register its address",
            field="meta",
        )


def _validate_meta_key(key: str) -> None:
    if not key or len(key) > TEXT_CHARS_MAX or not key.isprintable():
        raise Invalid(
            f"meta: key {_quoted(key)} must be 1 to {TEXT_CHARS_MAX} printable characters",
            field="meta",
        )
    _remember(_valid_keys, key)


def _validate_ports(ports: Mapping[str, int]) -> None:
    for name, port in ports.items():
        if not name or not 1 <= port <= 65_535:
            raise Invalid(
                f"ports: {_quoted(name)}: {port} must be a name and a port of 1 to 65535",
                field="ports",
            )


def _remember(valid: set[str], value: str) -> None:
    if len(valid) >= _CACHED_NAMES:
        valid.clear()
    valid.add(value)


def _quoted(text: str) -> str:
    return repr(text if len(text) <= 80 else text[:77] + "...")
