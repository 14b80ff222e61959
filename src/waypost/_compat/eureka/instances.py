"""Convert between Eureka's ``InstanceInfo`` and Waypost instances.

Eureka fields without a Waypost equivalent are stored in the instance's metadata, under ``eureka.``
plus their JSON name, and are returned unchanged. Default values are not stored: country 1, a 30 s
renewal interval, a 90 s lease, the data center ``MyOwn``, and a disabled secure port 443. An
instance from another API has no such metadata and is shown with the values that a Eureka client
would have sent.

Clients reject the whole list of applications if they cannot parse one instance, and any API can
write these metadata keys. A stored value that Eureka's Java types cannot hold is therefore shown as
its default.

Eureka has a plain and a secure (TLS) port, each with an ``enabled`` flag. The plain port becomes
the instance's main port, unless only the secure port is enabled. An enabled secure port also
becomes the named port ``secure``.

Eureka clients keep an instance's facts in the metadata (see ``_compat.facts``).
"""

from typing import Final

from waypost._base.net.host_port import join_host_port
from waypost._base.protocol.routing.weights import effective_weight, is_lowered
from waypost._base.protocol.schemes import declares_tls
from waypost._compat.eureka.bodies import (
    AMAZON,
    DATA_CENTER,
    DEFAULT_CENTER_CLASS,
    DURATION_S,
    INTEGER,
    PORT_MAX,
    RENEWAL_S,
    SECURE_PORT,
    TEXTS,
    DataCenter,
    InstanceInfo,
    Port,
    Status,
    class_of,
)
from waypost._compat.eureka.names import app_of, id_of, instance_id_of, service_of
from waypost._compat.facts import facts_of, facts_to_add, whole_weight, with_facts
from waypost.model import NO_PORT, Instance, Record, validate_instance

PREFIX: Final = "eureka."

# The key in `Instance.ports` that holds Eureka's secure (TLS) port, if the port is enabled.
SECURE: Final = "secure"

# The metadata key for the hostname. Only instances that were registered through the Eureka API have
# this key.
_HOST: Final = PREFIX + "hostName"

# The metadata key for the number of the plain port. It is present only if that port is disabled.
_PORT: Final = PREFIX + "port"

# The metadata key for the number of a disabled secure port, unless that number is the default.
_SECURE_PORT: Final = PREFIX + "securePort"

# The metadata key that records which ports a client enabled with the port number 0. The value is a
# comma-separated list that contains `port`, `securePort` or both.
_NO_PORT: Final = PREFIX + "noPort"

_COUNTRY: Final = PREFIX + "countryId"
_RENEWAL: Final = PREFIX + "renewalIntervalInSecs"
_DURATION: Final = PREFIX + "durationInSecs"
_COORDINATING: Final = PREFIX + "isCoordinatingDiscoveryServer"
_DIRTY: Final = PREFIX + "lastDirtyTimestamp"
_CENTER_NAME: Final = PREFIX + "dataCenterInfo.name"
_CENTER_CLASS: Final = PREFIX + "dataCenterInfo.class"
_CENTER_META: Final = PREFIX + "dataCenterInfo.metadata."

# The prefix that is added to a client's metadata keys if they start with `eureka.`. The prefix
# prevents collisions with the keys that Waypost itself stores.
_META: Final = PREFIX + "metadata."

_AVAILABILITY_ZONE: Final = "availability-zone"
_MY_CENTER_CLASS: Final = "com.netflix.appinfo.MyDataCenterInfo"

# The values of the Java enum `DataCenterInfo.Name`.
_DATA_CENTERS: Final = (DATA_CENTER, AMAZON, "Netflix")
# The factor by which Eureka multiplies the lease duration that a client requests. See `ttl_ms_of`.
_LEASE_FACTOR: Final = 2

# The largest Java `int`, which is the type of Eureka's durations and country ids.
_INT_MAX: Final = 2**31 - 1

_LONG_MAX: Final = 2**63 - 1  # The largest Java `long`, which is the type of Eureka's timestamps.


# From InstanceInfo to a Waypost instance


def instance_of(info: InstanceInfo) -> Instance:
    """Convert a Eureka instance to a Waypost instance, or raise ``Invalid``."""
    port, ports = _waypost_ports(info)
    zone = info.metadata.get("zone", "")
    if not zone and info.data_center.name == AMAZON:
        zone = info.data_center.metadata.get(_AVAILABILITY_ZONE, "")

    instance = Instance(
        service_of(info.app),
        id_of(info.instance_id),
        info.ip_addr,
        port,
        zone=zone,
        meta=_meta_to_store(info),
        ports=ports,
    )
    instance = with_facts(instance)
    validate_instance(instance)
    return instance


def _waypost_ports(info: InstanceInfo) -> tuple[int, dict[str, int]]:
    port = info.port.number or NO_PORT
    secure = info.secure_port.number or NO_PORT
    if not info.secure_port.enabled:
        return port, {}
    main_port = port if info.port.enabled else secure
    return main_port, {SECURE: secure}


def _meta_to_store(info: InstanceInfo) -> dict[str, str]:
    """Return the client's metadata, plus the Eureka fields that Waypost has no field for."""
    center = info.data_center
    stored = {_HOST: info.host_name}
    for name, text in info.texts.items():
        stored[PREFIX + name] = text

    if not info.port.enabled:
        stored[_PORT] = str(info.port.number)
    if not info.secure_port.enabled and info.secure_port.number != SECURE_PORT.number:
        stored[_SECURE_PORT] = str(info.secure_port.number)
    ports = {"port": info.port, "securePort": info.secure_port}
    enabled_as_zero = [name for name, port in ports.items() if port.enabled and not port.number]
    if enabled_as_zero:
        stored[_NO_PORT] = ",".join(enabled_as_zero)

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
    return _LEASE_FACTOR * 1000 * min(info.duration_s, _INT_MAX)


# From a Waypost instance to InstanceInfo


def dirty_ms_of(record: Record) -> int:
    """Return the client's time of its last change (``lastDirtyTimestamp``), or 0 if unknown."""
    return _stored_number(record.instance.meta, _DIRTY, default=0, maximum=_LONG_MAX)


def info_of_record(
    record: Record, *, status: Status, override: Status, ttl_ms: int
) -> InstanceInfo:
    """Convert a Waypost record to a Eureka instance.

    ``ttl_ms`` is the instance's lease duration, or 0 if the instance has no lease.
    """
    instance = record.instance
    duration_s = min((ttl_ms + 999) // 1000, _INT_MAX)  # Round up to whole seconds.
    is_from_other_api = _HOST not in instance.meta
    if is_from_other_api:
        return _info_of_foreign_record(record, status, override, duration_s)

    meta = instance.meta
    # An operator may have changed the weight since the client registered its metadata.
    if instance.weight is not None:
        meta = meta | facts_to_add(instance, {"weight": facts_of(instance)["weight"]})
    meta = meta | _lowered_weight(record)
    port, secure_port = _eureka_ports(instance)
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
        country_id=_stored_number(meta, _COUNTRY, default=1),
        data_center=_stored_data_center(meta),
        renewal_s=_stored_number(meta, _RENEWAL, RENEWAL_S),
        duration_s=_stored_number(meta, _DURATION, DURATION_S),
        metadata=plain_meta | _pairs_under(meta, _META),
        texts={name: meta[PREFIX + name] for name in TEXTS if PREFIX + name in meta},
        is_coordinating=_COORDINATING in meta,
        dirty_ms=dirty_ms_of(record),
        updated_ms=record.since_ms,
    )


def _stored_data_center(meta: dict[str, str]) -> DataCenter:
    name = meta.get(_CENTER_NAME, DATA_CENTER)
    if name == AMAZON:
        return DataCenter(name, class_of(name), _pairs_under(meta, _CENTER_META))
    # Java clients load the class that a response names, so pass on only Eureka's own classes. These
    # classes have no metadata.
    class_name = (
        _MY_CENTER_CLASS if meta.get(_CENTER_CLASS) == _MY_CENTER_CLASS else DEFAULT_CENTER_CLASS
    )
    return DataCenter(name if name in _DATA_CENTERS else DATA_CENTER, class_name)


def _lowered_weight(record: Record) -> dict[str, str]:
    """Return the metadata that shows the effective weight, if a warning has lowered it."""
    return {"weight": str(whole_weight(effective_weight(record)))} if is_lowered(record) else {}


def _pairs_under(meta: dict[str, str], prefix: str) -> dict[str, str]:
    """Return the pairs whose keys have a prefix, with that prefix removed."""
    return {
        key.removeprefix(prefix): value
        for key, value in meta.items()
        if key.startswith(prefix) and key != prefix
    }


def _stored_number(meta: dict[str, str], key: str, default: int, maximum: int = _INT_MAX) -> int:
    """Return an integer from the metadata, or ``default`` if the value is missing or invalid."""
    text = meta.get(key, "")
    return int(text) if INTEGER.fullmatch(text) and 0 <= int(text) <= maximum else default


def _eureka_ports(instance: Instance) -> tuple[Port, Port]:
    """Return Eureka's plain port and secure port, as the client registered them."""
    meta = instance.meta
    enabled_as_zero = meta.get(_NO_PORT, "").split(",")
    port = Port(_stored_number(meta, _PORT, instance.port, PORT_MAX), enabled=_PORT not in meta)
    if SECURE in instance.ports:
        secure = Port(instance.ports[SECURE], enabled=True)
    else:
        number = _stored_number(meta, _SECURE_PORT, SECURE_PORT.number, PORT_MAX)
        secure = Port(number, enabled=False)

    if "port" in enabled_as_zero:
        port = Port(0, port.enabled)
    if "securePort" in enabled_as_zero:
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
    metadata |= facts_to_add(instance, facts_of(instance)) | _lowered_weight(record)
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
