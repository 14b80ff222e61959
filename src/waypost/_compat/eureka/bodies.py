"""Convert between Eureka's instance format and Waypost instances.

JSON and XML share one representation of ``InstanceInfo``, as nested dictionaries. It matches
Eureka's JSON, where ``@name`` is an XML attribute and ``$`` is an element's text. Parsing is
lenient where clients differ: numbers and strings are interchangeable, a port may omit its
attribute, and unknown fields are ignored. An invalid value is rejected with an error that names the
field.

Eureka fields without a Waypost equivalent are stored in the instance's metadata, under ``eureka.``
plus their JSON name, and are returned unchanged. Default values are not stored: country 1, a 30 s
renewal interval, a 90 s lease, the data center ``MyOwn``, and a disabled secure port 443. An
instance from another API has no such metadata and is shown with the values that a Eureka client
would have sent.

Clients reject the whole list of applications if they cannot parse one instance, and any API can
write these metadata keys. A stored value that Eureka's Java types cannot hold is therefore shown as
its default.

If both ports are enabled, the plain port becomes the instance's main port, and the other becomes
the named port ``secure``.

An instance's status maps to its health. A status override is stored as the reason for that health,
such as ``override: DOWN``. A drain from any API is shown as an ``OUT_OF_SERVICE`` override.

Source: ``com.netflix.appinfo.InstanceInfo`` and its converters in Netflix/eureka. The precedence
between an override and an instance's own status follows ``FirstMatchWinsCompositeRule``.
"""

import re
from collections.abc import Mapping
from typing import Any, Final, Literal, get_args

import msgspec

from waypost._compat.eureka.names import app_of, id_of, instance_id_of, service_of
from waypost._compat.facts import facts_of, missing_facts, with_facts
from waypost._net.host_port import join_host_port
from waypost._protocol.schemes import declares_tls
from waypost.errors import Invalid, none_of
from waypost.model import NO_PORT, Cause, Health, Instance, Record, validate_instance

Status = Literal["UP", "DOWN", "STARTING", "OUT_OF_SERVICE", "UNKNOWN"]
STATUSES: Final[tuple[Status, ...]] = get_args(Status)
Action = Literal["ADDED", "MODIFIED", "DELETED"]
Fields = dict[str, Any]

RENEWAL_S: Final = 30
"""Eureka's default heartbeat interval."""
DURATION_S: Final = 90
"""Eureka's default lease duration."""
SPARE_KEY: Final = "waypost-split-spare"
"""The metadata key that explains why a spare is listed as ``UNKNOWN``.

A spare is a healthy instance that gets no calls because of a traffic split.
"""
DATA_CENTER: Final = "MyOwn"
AMAZON: Final = "Amazon"
CLASS: Final = "@class"
EMPTY_MAP: Final = "java.util.Collections$EmptyMap"
_CLASSES: Final = {AMAZON: "com.netflix.appinfo.AmazonInfo"}
_CLASS_OF_OTHERS: Final = "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo"
_OWN_CLASS: Final = "com.netflix.appinfo.MyDataCenterInfo"
_DATA_CENTERS: Final = (DATA_CENTER, AMAZON, "Netflix")
"""The values of the Java enum ``DataCenterInfo.Name``."""
_NUMBER = re.compile(r"-?[0-9]{1,18}")

TEXTS: Final = (
    "appGroupName",
    "homePageUrl",
    "statusPageUrl",
    "healthCheckUrl",
    "secureHealthCheckUrl",
    "vipAddress",
    "secureVipAddress",
    "asgName",
    "sid",
)
"""Optional string fields that are stored and returned unchanged."""
PREFIX: Final = "eureka."
SECURE: Final = "secure"
"""The key in ``Instance.ports`` that holds Eureka's secure (TLS) port, if the port is enabled."""
_HOST: Final = PREFIX + "hostName"
"""The metadata key for the hostname.

Only instances that were registered through the Eureka API have this key.
"""
_PORT: Final = PREFIX + "port"
"""The metadata key for the number of the plain port. It is present only if that is disabled."""
_SECURE_PORT: Final = PREFIX + "securePort"
"""The metadata key for the number of a disabled secure port, unless that is the default."""
_NO_PORT: Final = PREFIX + "noPort"
"""The metadata key that records which ports a client enabled with the port number 0.

The value is a comma-separated list that contains ``port``, ``securePort`` or both.
"""
_COUNTRY: Final = PREFIX + "countryId"
_RENEWAL: Final = PREFIX + "renewalIntervalInSecs"
_DURATION: Final = PREFIX + "durationInSecs"
_COORDINATING: Final = PREFIX + "isCoordinatingDiscoveryServer"
_DIRTY: Final = PREFIX + "lastDirtyTimestamp"
_CENTER_NAME: Final = PREFIX + "dataCenterInfo.name"
_CENTER_CLASS: Final = PREFIX + "dataCenterInfo.class"
_CENTER_META: Final = PREFIX + "dataCenterInfo.metadata."
_META: Final = PREFIX + "metadata."
"""The prefix that is added to a client's metadata keys if they start with ``eureka.``.

The prefix prevents collisions with the keys that Waypost itself stores.
"""
_AVAILABILITY_ZONE: Final = "availability-zone"
_HEALTHS: Final[dict[Status, Health]] = {
    "UP": "passing",
    "DOWN": "critical",
    "STARTING": "starting",
    "OUT_OF_SERVICE": "draining",
    "UNKNOWN": "critical",
}
_STATUSES: Final[dict[Health, Status]] = {
    "passing": "UP",
    "warning": "UP",
    "critical": "DOWN",
    "starting": "STARTING",
    "draining": "OUT_OF_SERVICE",
}
_LEASES: Final = 2
"""The factor by which Eureka multiplies the lease duration that a client requests.

See ``ttl_ms_of``.
"""
_INT_MAX: Final = 2**31 - 1
"""The largest Java ``int``, which is the type of Eureka's durations and country ids."""
_LONG_MAX: Final = 2**63 - 1
"""The largest Java ``long``, which is the type of Eureka's timestamps."""
_PORT_MAX: Final = 65_535
"""The largest TCP port."""
_OVERRIDE_CAUSES: Final[dict[Status, Cause]] = {
    "UP": "eureka_override_up",
    "DOWN": "eureka_override_down",
    "STARTING": "eureka_override_starting",
    "OUT_OF_SERVICE": "eureka_override_out_of_service",
}


class Port(msgspec.Struct, frozen=True, gc=False):
    """A port number and whether the port is enabled."""

    number: int
    enabled: bool


PORT: Final = Port(7001, enabled=True)
SECURE_PORT: Final = Port(443, enabled=False)


class DataCenter(msgspec.Struct, frozen=True, gc=False):
    """The data center that an instance reports in ``dataCenterInfo``."""

    name: str = DATA_CENTER
    class_name: str = _CLASS_OF_OTHERS
    metadata: dict[str, str] = {}


class InstanceInfo(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """An instance of an application, in Eureka's data model."""

    app: str
    instance_id: str
    host_name: str
    ip_addr: str
    status: Status = "UP"
    overridden: Status = "UNKNOWN"
    """The status override, where ``UNKNOWN`` means that there is none."""
    port: Port = PORT
    secure_port: Port = SECURE_PORT
    country_id: int = 1
    data_center: DataCenter = DataCenter()
    renewal_s: int = RENEWAL_S
    duration_s: int = DURATION_S
    metadata: dict[str, str] = {}
    texts: dict[str, str] = {}
    """The optional string fields (see ``TEXTS``) that the instance has, keyed by field name."""
    is_coordinating: bool = False
    dirty_ms: int = 0
    """The time of the last change according to the client's clock, or 0 if not reported."""
    updated_ms: int = 0


def class_of(data_center: str) -> str:
    """Return the Java class name that Eureka uses for a data center with this name."""
    return _CLASSES.get(data_center, _CLASS_OF_OTHERS)


# From InstanceInfo to nested dictionaries


def fields_of(info: InstanceInfo) -> Fields:
    """Convert an instance to nested dictionaries, in the same field order as Eureka."""
    data_center: Fields = {CLASS: info.data_center.class_name, "name": info.data_center.name}
    # The Java client needs this field in every Amazon data center, even if the field is empty.
    if info.data_center.metadata or info.data_center.name == AMAZON:
        data_center["metadata"] = info.data_center.metadata

    fields: Fields = {
        "instanceId": info.instance_id,
        "hostName": info.host_name,
        "app": info.app,
        "ipAddr": info.ip_addr,
        "status": info.status,
        "overriddenstatus": info.overridden,
        "port": _port_fields(info.port),
        "securePort": _port_fields(info.secure_port),
        "countryId": info.country_id,
        "dataCenterInfo": data_center,
        "leaseInfo": {
            "renewalIntervalInSecs": info.renewal_s,
            "durationInSecs": info.duration_s,
            "registrationTimestamp": info.updated_ms,
            "lastRenewalTimestamp": info.updated_ms,
            "evictionTimestamp": 0,
            "serviceUpTimestamp": info.updated_ms,
        },
        "metadata": info.metadata or {CLASS: EMPTY_MAP},
    }

    fields.update(info.texts)
    fields["isCoordinatingDiscoveryServer"] = _flag_text(info.is_coordinating)
    fields["lastUpdatedTimestamp"] = str(info.updated_ms)
    fields["lastDirtyTimestamp"] = str(info.dirty_ms or info.updated_ms)
    return fields


def _port_fields(port: Port) -> Fields:
    return {"$": port.number, "@enabled": _flag_text(port.enabled)}


def _flag_text(flag: bool) -> str:
    return "true" if flag else "false"


# From nested dictionaries to InstanceInfo


def read_info(fields: Fields) -> InstanceInfo:
    """Parse an instance, or raise ``Invalid`` if a field is invalid or missing."""
    data_center = _data_center(fields)
    host_name = _text(fields, "hostName")
    instance_id = _text(fields, "instanceId")
    if not instance_id and data_center.name == AMAZON:
        instance_id = data_center.metadata.get("instance-id", "")
    instance_id = instance_id or host_name

    lease = _nested(fields, "leaseInfo")
    duration_s = _number(lease, "durationInSecs", DURATION_S)
    renewal_s = _number(lease, "renewalIntervalInSecs", RENEWAL_S)
    overridden = _text(fields, "overriddenstatus") or _text(fields, "overriddenStatus")
    texts = {name: _text(fields, name) for name in TEXTS}

    status = read_status(_text(fields, "status") or "UP", "status")
    metadata = _pairs(fields, "metadata")
    # A client may register a spare that it has copied from a list. Its real status is UP.
    spare_mark = metadata.pop(SPARE_KEY, "")
    if spare_mark and status == "UNKNOWN":
        status = "UP"

    return InstanceInfo(
        app=_required(_text(fields, "app"), "app", "appName").upper(),
        instance_id=_required(instance_id, "instanceId", "instanceId"),
        host_name=_required(host_name, "hostName", "hostname"),
        ip_addr=_required(_text(fields, "ipAddr"), "ipAddr", "ip address"),
        status=status,
        overridden=read_status(overridden or "UNKNOWN", "overriddenstatus"),
        port=_port(fields, "port", PORT),
        secure_port=_port(fields, "securePort", SECURE_PORT),
        country_id=_number(fields, "countryId", 1),
        data_center=data_center,
        renewal_s=renewal_s if renewal_s > 0 else RENEWAL_S,
        duration_s=duration_s if duration_s > 0 else DURATION_S,
        metadata=metadata,
        texts={name: text for name, text in texts.items() if text},
        is_coordinating=_flag(fields, "isCoordinatingDiscoveryServer", False),
        dirty_ms=max(0, _number(fields, "lastDirtyTimestamp", 0)),
    )


def is_spare(fields: Fields) -> bool:
    """Return True if a listed instance is not ``UP`` only because of a split."""
    return SPARE_KEY in _pairs(fields, "metadata")


def read_status(text: str, field: str) -> Status:
    """Parse a Eureka status, ignoring case."""
    for status in STATUSES:
        if text.upper() == status:
            return status
    raise Invalid(f"Invalid {field}. {none_of(text, STATUSES)}", field=field)


def _required(text: str, field: str, called: str) -> str:
    """Return the text, or raise ``Invalid`` if it is empty. ``called`` is used in the message."""
    if not text:
        raise Invalid(f"Missing {called}. The {field} field is required.", field=field)
    return text


def _data_center(fields: Fields) -> DataCenter:
    if fields.get("dataCenterInfo") is None:
        raise Invalid(
            'Missing dataCenterInfo. Most clients should send {"name": "MyOwn"}.',
            field="dataCenterInfo",
        )

    center = _nested(fields, "dataCenterInfo")
    name = _required(_text(center, "name"), "dataCenterInfo.name", "dataCenterInfo Name")
    return DataCenter(name, _text(center, CLASS) or class_of(name), _pairs(center, "metadata"))


def _nested(fields: Fields, name: str) -> Fields:
    value = fields.get(name)
    if value is None or value == "":
        return {}
    if not isinstance(value, dict):
        raise Invalid(f"The {name} field must be an object.", field=name)
    return value  # pyright: ignore[reportUnknownVariableType] - its values are looked at one by one


def _pairs(fields: Fields, name: str) -> dict[str, str]:
    pairs = _nested(fields, name)
    # Skip the class attribute that Java serializers use to mark an empty map.
    return {
        key: _text(pairs, key, name)
        for key in pairs
        if not (key in (CLASS, "class") and pairs[key] == EMPTY_MAP)
    }


def _text(fields: Mapping[str, object], name: str, within: str = "") -> str:
    """Return a field as a string.

    Numbers and booleans are converted to strings, as in Jackson, the JSON library that Eureka uses.
    ``within`` names the metadata map that contains the field, if any. Such values are not stripped.
    """
    value = fields.get(name)
    match value:
        case None:
            return ""
        case str():
            return value if within else value.strip()
        case bool():
            return _flag_text(value)
        case int() | float():
            return str(value)
        case _:
            shown = f"{within}.{name[:80]}" if within else name
            raise Invalid(f"The {shown} field must be a string.", field=shown)


def _number(fields: Fields, name: str, default: int) -> int:
    text = _text(fields, name)
    if not text:
        return default
    if not _NUMBER.fullmatch(text):
        raise Invalid(f"The {name} field must be an integer, not {text[:80]!r}.", field=name)
    return int(text)


def _flag(fields: Fields, name: str, default: bool) -> bool:
    text = _text(fields, name).lower()
    if text not in ("", "true", "false"):
        raise Invalid(f"The {name} field must be true or false, not {text[:80]!r}.", field=name)
    return text == "true" if text else default


def _port(fields: Fields, name: str, default: Port) -> Port:
    """Parse a port given as ``8080``, ``"8080"`` or ``{"$": 8080, "@enabled": "true"}``."""
    value = fields.get(name)
    port_fields: Fields = _nested(fields, name) if isinstance(value, dict) else {"$": value}
    try:
        number = _number(port_fields, "$", default.number)
        enabled = _flag(port_fields, "@enabled", default.enabled)
    except Invalid as error:
        raise Invalid(f"Invalid {name}. {error.message}", field=name) from None
    if not 0 <= number <= _PORT_MAX:
        raise Invalid(f"The {name} must be between 0 and 65535, but it is {number}.", field=name)
    return Port(number, enabled)


# Health and status


def health_of(status: Status) -> tuple[Health, str, Cause]:
    """Convert an instance's self-reported Eureka status to a health, reason and cause."""
    if status == "UNKNOWN":
        return "critical", "status UNKNOWN", "eureka_unknown"
    if status == "OUT_OF_SERVICE":
        return "draining", "registered as OUT_OF_SERVICE", "eureka_disabled"
    return _HEALTHS[status], "", ""


def overridden(status: Status, override: Status) -> tuple[Health, str, Cause]:
    """Combine an instance's Eureka status and status override into a health, reason and cause."""
    if override == "UNKNOWN":
        return health_of(status)
    # An override does not hide that an instance reports itself as down, starting or unknown.
    effective = override if status in ("UP", "OUT_OF_SERVICE") else status
    health = _HEALTHS[effective]
    return health, f"override: {override}", _OVERRIDE_CAUSES[override]


def override_of(record: Record) -> Status:
    """Return an instance's Eureka status override, or ``UNKNOWN`` if it has none."""
    for status, cause in _OVERRIDE_CAUSES.items():
        if record.cause == cause:
            return status
    if record.cause == "maintenance_down":
        return "DOWN"
    is_drained = record.health == "draining" and record.cause != "eureka_disabled"
    return "OUT_OF_SERVICE" if is_drained else "UNKNOWN"


def status_of(record: Record, *, is_resolvable: bool) -> Status:
    """Return the Eureka status that consumers see for an instance.

    ``is_resolvable`` is false if the instance should get no calls, so that it must not be ``UP``.
    """
    if record.cause == "eureka_unknown":
        return "UNKNOWN"
    status = "DOWN" if record.cause == "maintenance_down" else _STATUSES[record.health]
    if status == "UP" and not is_resolvable:
        return "OUT_OF_SERVICE" if record.instance.weight == 0 else "DOWN"
    return status


# From InstanceInfo to a Waypost instance


def instance_of(info: InstanceInfo) -> Instance:
    """Convert a Eureka instance to a Waypost instance.

    Raise ``Invalid`` if a field is invalid.
    """
    port, ports = _ports_in(info)
    zone = info.metadata.get("zone", "")
    if not zone and info.data_center.name == AMAZON:
        zone = info.data_center.metadata.get(_AVAILABILITY_ZONE, "")

    instance = Instance(
        service_of(info.app),
        id_of(info.instance_id),
        info.ip_addr,
        port,
        zone=zone,
        meta=_meta_in(info),
        ports=ports,
    )
    instance = with_facts(instance)
    validate_instance(instance)
    return instance


def _ports_in(info: InstanceInfo) -> tuple[int, dict[str, int]]:
    """Return the main port and the named ports of the Waypost instance."""
    port = info.port.number or NO_PORT
    secure = info.secure_port.number or NO_PORT
    if not info.secure_port.enabled:
        return port, {}
    main_port = port if info.port.enabled else secure
    return main_port, {SECURE: secure}


def _meta_in(info: InstanceInfo) -> dict[str, str]:
    """Return the client's metadata, plus the Eureka fields that Waypost has no field for."""
    center = info.data_center
    stored = {_HOST: info.host_name, **{PREFIX + name: text for name, text in info.texts.items()}}

    if not info.port.enabled:
        stored[_PORT] = str(info.port.number)
    if not info.secure_port.enabled and info.secure_port.number != SECURE_PORT.number:
        stored[_SECURE_PORT] = str(info.secure_port.number)
    missing = [name for name, port in _by_name(info) if port.enabled and not port.number]
    if missing:
        stored[_NO_PORT] = ",".join(missing)

    if info.country_id != 1:
        stored[_COUNTRY] = str(info.country_id)
    if info.renewal_s != RENEWAL_S:
        stored[_RENEWAL] = str(info.renewal_s)
    if info.duration_s != DURATION_S:
        stored[_DURATION] = str(info.duration_s)
    if info.is_coordinating:
        stored[_COORDINATING] = "true"
    if info.dirty_ms:
        stored[_DIRTY] = str(info.dirty_ms)

    if center.name != DATA_CENTER:
        stored[_CENTER_NAME] = center.name
    if center.class_name != class_of(center.name):
        stored[_CENTER_CLASS] = center.class_name
    stored.update((_CENTER_META + key, value) for key, value in center.metadata.items())
    return stored | own_meta(info.metadata)


def _by_name(info: InstanceInfo) -> tuple[tuple[str, Port], ...]:
    return ("port", info.port), ("securePort", info.secure_port)


def own_meta(metadata: dict[str, str]) -> dict[str, str]:
    """Return a client's metadata, escaping any keys that use the reserved ``eureka.`` prefix."""
    return {
        (_META + key if key.startswith(PREFIX) else key): value for key, value in metadata.items()
    }


def ttl_ms_of(info: InstanceInfo) -> int:
    """Return an instance's lease duration in milliseconds.

    The result is twice the duration that the client requested, which reproduces a quirk of
    ``com.netflix.eureka.lease.Lease.isExpired``. Without the doubling, a client whose heartbeat
    interval equals its lease duration would expire between heartbeats.
    """
    return _LEASES * 1000 * min(info.duration_s, _INT_MAX)


# From a Waypost instance to InstanceInfo


def dirty_ms_of(record: Record) -> int:
    """Return the ``lastDirtyTimestamp`` that the client sent, or 0 if it sent none."""
    return _stored_number(record.instance.meta, _DIRTY, 0, _LONG_MAX)


def info_of_record(
    record: Record, *, status: Status, override: Status, ttl_ms: int
) -> InstanceInfo:
    """Convert a Waypost record to a Eureka instance.

    ``ttl_ms`` is the instance's lease duration, or 0 if the instance has no lease.
    """
    instance = record.instance
    duration_s = min(-(-ttl_ms // 1000), _INT_MAX)  # Round up to whole seconds.
    if _HOST not in instance.meta:
        return _info_of_foreign_record(record, status, override, duration_s)

    meta = instance.meta
    # An operator may have changed the weight since the client registered its metadata.
    if instance.weight is not None:
        meta = meta | missing_facts(instance, {"weight": facts_of(instance)["weight"]})
    port, secure_port = _ports_out(instance)
    plain_meta = {key: value for key, value in meta.items() if not key.startswith(PREFIX)}

    return InstanceInfo(
        app=app_of(instance.service),
        instance_id=instance_id_of(instance.id),
        host_name=meta[_HOST].strip() or instance.host,
        ip_addr=instance.host,
        status=status,
        overridden=override,
        port=port,
        secure_port=secure_port,
        country_id=_stored_number(meta, _COUNTRY, 1),
        data_center=_stored_data_center(meta),
        renewal_s=_stored_number(meta, _RENEWAL, RENEWAL_S),
        duration_s=_stored_number(meta, _DURATION, DURATION_S),
        metadata=plain_meta | _within(meta, _META),
        texts={name: meta[PREFIX + name] for name in TEXTS if PREFIX + name in meta},
        is_coordinating=_COORDINATING in meta,
        dirty_ms=dirty_ms_of(record),
        updated_ms=record.since_ms,
    )


def _stored_data_center(meta: dict[str, str]) -> DataCenter:
    name = meta.get(_CENTER_NAME, DATA_CENTER)
    if name == AMAZON:
        return DataCenter(name, class_of(name), _within(meta, _CENTER_META))
    # Java clients load the class that a response names, so pass on only Eureka's own classes. These
    # classes have no metadata.
    class_name = _OWN_CLASS if meta.get(_CENTER_CLASS) == _OWN_CLASS else _CLASS_OF_OTHERS
    return DataCenter(name if name in _DATA_CENTERS else DATA_CENTER, class_name)


def _within(meta: dict[str, str], prefix: str) -> dict[str, str]:
    """Return the pairs whose keys have a prefix, with that prefix removed."""
    return {
        key.removeprefix(prefix): value
        for key, value in meta.items()
        if key.startswith(prefix) and key != prefix
    }


def _stored_number(meta: dict[str, str], key: str, default: int, most: int = _INT_MAX) -> int:
    """Return an integer from the metadata, or ``default`` if the value is missing or invalid."""
    text = meta.get(key, "")
    return int(text) if _NUMBER.fullmatch(text) and 0 <= int(text) <= most else default


def _ports_out(instance: Instance) -> tuple[Port, Port]:
    """Return Eureka's plain port and secure port. This reverses ``_ports_in`` and ``_meta_in``."""
    meta = instance.meta
    missing = meta.get(_NO_PORT, "").split(",")
    port = Port(_stored_number(meta, _PORT, instance.port, _PORT_MAX), enabled=_PORT not in meta)
    if SECURE in instance.ports:
        secure = Port(instance.ports[SECURE], enabled=True)
    else:
        number = _stored_number(meta, _SECURE_PORT, SECURE_PORT.number, _PORT_MAX)
        secure = Port(number, enabled=False)

    if "port" in missing:
        port = Port(0, port.enabled)
    if "securePort" in missing:
        secure = Port(0, secure.enabled)
    return port, secure


def _info_of_foreign_record(
    record: Record, status: Status, override: Status, duration_s: int
) -> InstanceInfo:
    """Build a Eureka instance for a record that was not registered through the Eureka API."""
    instance = record.instance
    app = app_of(instance.service)
    # Clients split a VIP address at commas, and each part could name another service.
    address = app.lower().replace(",", "%2c")

    has_tls = declares_tls(instance)
    scheme = "https" if has_tls else "http"
    named_secure = instance.ports.get(SECURE) or instance.ports.get("https")
    secure = instance.port if has_tls else named_secure

    metadata = {key: value for key, value in instance.meta.items() if not key.startswith(PREFIX)}
    metadata |= missing_facts(instance, facts_of(instance))
    if instance.tags:
        metadata.setdefault("tags", ",".join(instance.tags))
    if instance.node:
        metadata.setdefault("node", instance.node)

    return InstanceInfo(
        app=app,
        instance_id=instance_id_of(instance.id),
        host_name=instance.host,
        ip_addr=instance.host,
        status=status,
        overridden=override,
        port=Port(instance.port, enabled=not has_tls),
        secure_port=SECURE_PORT if secure is None else Port(secure, enabled=True),
        # Eureka's defaults also have three renewals per lease.
        renewal_s=max(1, duration_s // 3) if duration_s else RENEWAL_S,
        duration_s=duration_s or DURATION_S,
        metadata=metadata,
        texts={
            "homePageUrl": f"{scheme}://{join_host_port(instance.host, instance.port)}/",
            "vipAddress": address,
            "secureVipAddress": address,
        },
        updated_ms=record.since_ms,
    )
