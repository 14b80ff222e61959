"""Define ``InstanceInfo``, Eureka's description of an instance, and convert it to and from fields.

The fields are nested dictionaries that serve both JSON and XML. They match Eureka's JSON, where
``@name`` is an XML attribute and ``$`` is an element's text. For example, ``{"port": {"$": 80,
"@enabled": "true"}}`` is ``<port enabled="true">80</port>``.

Parsing is lenient where clients differ: numbers and strings are interchangeable, a port may omit
its attribute, and unknown fields are ignored. An invalid value is rejected with an error that names
the field.

Source: ``com.netflix.appinfo.InstanceInfo`` and its converters in Netflix/eureka.
"""

import re
from collections.abc import Mapping
from typing import Any, Final, Literal, get_args

import msgspec

from waypost.errors import Invalid, none_of

Status = Literal["UP", "DOWN", "STARTING", "OUT_OF_SERVICE", "UNKNOWN"]
STATUSES: Final[tuple[Status, ...]] = get_args(Status)
Action = Literal["ADDED", "MODIFIED", "DELETED"]
Fields = dict[str, Any]

RENEWAL_S: Final = 30  # Eureka's default heartbeat interval.
DURATION_S: Final = 90  # Eureka's default lease duration.

# The metadata key that explains why a spare is listed as `UNKNOWN`. A spare is a healthy instance
# that gets no calls because of a traffic split.
SPARE_KEY: Final = "waypost-split-spare"

DATA_CENTER: Final = "MyOwn"  # The default data center.
AMAZON: Final = "Amazon"
CLASS: Final = "@class"  # The field that names the Java class of an object.

# The Java class with which Eureka marks empty metadata.
EMPTY_MAP: Final = "java.util.Collections$EmptyMap"

DEFAULT_CENTER_CLASS: Final = "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo"
INTEGER = re.compile(r"-?[0-9]{1,18}")

# Optional string fields that are stored and returned unchanged.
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

PORT_MAX: Final = 65_535


class Port(msgspec.Struct, frozen=True, gc=False):
    number: int
    enabled: bool


# Eureka's defaults for the plain port and for the secure (TLS) port.
PORT: Final = Port(7001, enabled=True)
SECURE_PORT: Final = Port(443, enabled=False)


class DataCenter(msgspec.Struct, frozen=True, gc=False):
    name: str = DATA_CENTER
    class_name: str = DEFAULT_CENTER_CLASS
    metadata: dict[str, str] = {}


class InstanceInfo(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """An instance of an application, in Eureka's data model."""

    app: str
    instance_id: str
    host_name: str
    ip_addr: str
    status: Status = "UP"
    overridden: Status = "UNKNOWN"  # The status override, where `UNKNOWN` means that there is none.
    port: Port = PORT
    secure_port: Port = SECURE_PORT
    country_id: int = 1
    data_center: DataCenter = DataCenter()
    renewal_s: int = RENEWAL_S
    duration_s: int = DURATION_S
    metadata: dict[str, str] = {}

    # The optional string fields (see `TEXTS`) that the instance has, keyed by field name.
    texts: dict[str, str] = {}

    is_coordinating: bool = False
    # The time of the last change according to the client's clock, or 0 if not reported.
    dirty_ms: int = 0
    updated_ms: int = 0


def class_of(data_center: str) -> str:
    return "com.netflix.appinfo.AmazonInfo" if data_center == AMAZON else DEFAULT_CENTER_CLASS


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
    was_spare = metadata.pop(SPARE_KEY, "")
    if was_spare and status == "UNKNOWN":
        status = "UP"

    return InstanceInfo(
        app=_required(_text(fields, "app"), "app", label="appName").upper(),
        instance_id=_required(instance_id, "instanceId", label="instanceId"),
        host_name=_required(host_name, "hostName", label="hostname"),
        ip_addr=_required(_text(fields, "ipAddr"), "ipAddr", label="ip address"),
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
        is_coordinating=_flag(fields, "isCoordinatingDiscoveryServer", default=False),
        dirty_ms=max(0, _number(fields, "lastDirtyTimestamp", 0)),
    )


def is_spare(fields: Fields) -> bool:
    """Return True if a listed instance is not ``UP`` only because of a split."""
    return SPARE_KEY in _pairs(fields, "metadata")


def read_status(text: str, field: str) -> Status:
    for status in STATUSES:
        if text.upper() == status:
            return status
    raise Invalid(f"Invalid {field}. {none_of(text, STATUSES)}", field=field)


def _required(text: str, field: str, *, label: str) -> str:
    """Return a field's text, or raise ``Invalid`` with "Missing <label>" if it is empty."""
    if not text:
        raise Invalid(f"Missing {label}. The {field} field is required.", field=field)
    return text


def _data_center(fields: Fields) -> DataCenter:
    if fields.get("dataCenterInfo") is None:
        raise Invalid(
            'Missing dataCenterInfo. Most clients should send {"name": "MyOwn"}.',
            field="dataCenterInfo",
        )

    center = _nested(fields, "dataCenterInfo")
    name = _required(_text(center, "name"), "dataCenterInfo.name", label="dataCenterInfo Name")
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
        key: _text(pairs, key, within=name)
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
    if not INTEGER.fullmatch(text):
        raise Invalid(f"The {name} field must be an integer, not {text[:80]!r}.", field=name)
    return int(text)


def _flag(fields: Fields, name: str, *, default: bool) -> bool:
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
        enabled = _flag(port_fields, "@enabled", default=default.enabled)
    except Invalid as error:
        raise Invalid(f"Invalid {name}. {error.message}", field=name) from None
    if not 0 <= number <= PORT_MAX:
        raise Invalid(f"The {name} must be between 0 and 65535, but it is {number}.", field=name)
    return Port(number, enabled)
