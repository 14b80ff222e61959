"""Map Nacos service names to Waypost service names.

Nacos identifies a service by a case-sensitive namespace, group and name. Such a name has up to
three forms as a Waypost service name, which is lowercase::

    Namespace  Group          Name     Literal     Plain       Hashed
    public     DEFAULT_GROUP  Orders   orders      orders      orders-HASH
    dev        DEFAULT_GROUP  orders   dev/orders  dev/orders  dev/orders-HASH
    public     DEFAULT_GROUP  api:pay  api:pay     (none)      api-pay-HASH
    public     BILLING        orders   (none)      (none)      orders-HASH

- The literal form exists in the default group. Lookups search it and the hashed form.
- If the literal form is DNS-compatible, it is also the plain form, where Nacos clients register.
- The hashed form always exists. Nacos clients register there if the name has no plain form, or if
  another Nacos name already uses it. In the latter case, the instance records the plain form in its
  metadata as an alias.

Each instance stores its Nacos name in its metadata, so no mapping table is needed.
"""

import re
from hashlib import sha256
from typing import Final

import msgspec

from waypost._base.net.name_caches import name_cache
from waypost._base.protocol.access.key_names import full_key
from waypost.errors import Invalid
from waypost.model import NACOS_ALIAS_KEY, NACOS_NAME_KEY, Instance, ServiceName, validate_service

PUBLIC: Final = "public"
DEFAULT_GROUP: Final = "DEFAULT_GROUP"
NAMESPACE_KEY: Final = "nacos.namespace"
GROUP_KEY: Final = "nacos.group"

# The metadata key for an `instanceId` that the client chose.
OWN_ID_KEY: Final = "nacos.instance-id"

# The metadata key that marks an IPv6 address that the client registered in brackets. Spring Cloud
# Alibaba inserts the address into URLs unchanged, so lists must restore the brackets.
BRACKETS_KEY: Final = "nacos.brackets"

# The metadata key that marks an instance with port 0, such as a Dubbo consumer.
NO_PORT_KEY: Final = "nacos.no-port"

# The metadata key that marks an instance whose zone comes from its metadata, not its cluster.
NO_CLUSTER_KEY: Final = "nacos.no-cluster"

NAME_KEYS: Final = frozenset(
    (
        NAMESPACE_KEY,
        GROUP_KEY,
        NACOS_NAME_KEY,
        NACOS_ALIAS_KEY,
        OWN_ID_KEY,
        BRACKETS_KEY,
        NO_PORT_KEY,
        NO_CLUSTER_KEY,
    )
)

_DIGEST_CHARS: Final = 8

# The maximum length of the readable part of a hashed service name. Together with a hyphen and the
# hash, this part must fit in a 63-character DNS label.
_STEM_CHARS: Final = 63 - 1 - _DIGEST_CHARS

# One DNS label: up to 63 letters, digits and inner hyphens.
_LABEL: Final = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?")
# Up to 200 characters of dotted labels, which may contain underscores, except at the start.
_DNS_NAME: Final = re.compile(r"(?=.{,200}$)[^\W_][\w-]{,62}(?:\.[\w-]{1,63})*", re.ASCII)


class NacosName(msgspec.Struct, frozen=True, cache_hash=True, gc=False):
    """A Nacos service name and its Waypost equivalents. Use ``read_name`` to create one."""

    namespace: str
    group: str
    name: str
    digest: str  # The hash of the namespace, the group and the name, with which `hashed` ends.
    plain: ServiceName  # The plain form, or "" if the name has none.
    hashed: ServiceName
    # The Waypost services to search: the literal form, if any, and the hashed form. They may also
    # contain instances that were registered through other APIs.
    services: tuple[ServiceName, ...]

    @property
    def grouped(self) -> str:
        return f"{self.group}@@{self.name}"

    def meta_in(self, service: ServiceName) -> dict[str, str]:
        """Return the metadata that records this Nacos name on an instance of ``service``."""
        meta = {NACOS_NAME_KEY: self.name}
        if service != self.plain or self.namespace != PUBLIC:
            meta |= {NAMESPACE_KEY: self.namespace, GROUP_KEY: self.group}
        if self.plain and service != self.plain:
            # The instance is under the hashed name, so record its plain name as an alias.
            meta[NACOS_ALIAS_KEY] = self.plain
        return meta

    def includes(self, instance: Instance) -> bool:
        """Return True if the instance belongs to this Nacos service.

        The instance must come from one of the Waypost services in ``services``. An instance from
        another API has no Nacos name in its metadata, and is included based on its service alone.
        """
        meta = instance.meta
        if self.plain and self.plain not in (instance.service, meta.get(NACOS_ALIAS_KEY)):
            # Any client can write a Nacos name into its metadata, so one that may only register
            # "orders-*" could add instances to "orders". The service and the alias can be trusted,
            # because the catalog requires a grant for both.
            return False
        return NACOS_NAME_KEY not in meta or name_of(instance) == self


@name_cache(16_384)
def read_name(namespace: str | None, group: str | None, name: str | None) -> NacosName:
    """Parse a client's service name, which may be ``GROUP@@name``, or raise ``Invalid``."""
    namespace = read_part("namespace", namespace or PUBLIC, 64)
    group = read_part("groupName", group or DEFAULT_GROUP, 128)
    if name and "@@" in name:
        group, _, name = name.partition("@@")
        group = read_part("groupName", group, 128)
    name = read_part("serviceName", name, 512)

    digest = _digest(f"{namespace}\n{group}\n{name}")
    hashed = f"{_stem(name)}-{digest}"
    hashed_namespace = waypost_namespace(namespace)
    if hashed_namespace:
        hashed = f"{hashed_namespace}/{hashed}"
    if group != DEFAULT_GROUP:
        return NacosName(
            namespace, group, name, digest, plain="", hashed=hashed, services=(hashed,)
        )

    # Another API may have registered the literal form, even if it is not DNS-compatible. Unlike the
    # hashed form, it therefore keeps a namespace that is not a DNS label.
    prefix = "" if namespace == PUBLIC else f"{namespace.lower()}/"
    literal = validate_service(prefix + name)
    plain = literal if _LABEL.fullmatch(namespace) and _DNS_NAME.fullmatch(name) else ""
    return NacosName(namespace, group, name, digest, plain, hashed, services=(literal, hashed))


def waypost_namespace(namespace: str) -> str:
    """Return the Waypost namespace for a Nacos namespace.

    The result is "" for ``public``, and has a hash suffix if the name is not a DNS label.
    """
    if not _LABEL.fullmatch(namespace):
        return f"{_stem(namespace)}-{_digest(namespace)}"
    return "" if namespace == PUBLIC else namespace.lower()


def config_key(tenant: str, group: str, data_id: str) -> str:
    """Return the full key of a configuration, or the prefix of a group if ``data_id`` is empty.

    ``tenant`` is the Nacos namespace. A full key starts with the Waypost namespace::

        public  ->  /nacos/public/GROUP/DATA-ID
        dev     ->  dev/nacos/public/GROUP/DATA-ID
        Dev     ->  dev/nacos/Dev/GROUP/DATA-ID

    The usual keys start with ``nacos/public/`` within every namespace, so one grant pattern fits
    them all. A tenant that is spelled differently from its namespace gets keys of its own.
    """
    namespace = waypost_namespace(tenant)
    tenant_segment = PUBLIC if tenant == namespace else tenant
    parts = "nacos", tenant_segment, group, data_id
    escaped = [part.replace("%", "%25").replace("/", "%2F") for part in parts]
    return full_key("/".join(escaped), namespace)


def _stem(text: str) -> str:
    """Return the readable part of a hashed name."""
    words = re.findall("[a-z0-9]+", text.lower())
    stem = "-".join(words)[:_STEM_CHARS].rstrip("-")
    return stem or "nacos"


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:_DIGEST_CHARS]


def name_of(instance: Instance) -> NacosName | None:
    """Return an instance's Nacos name, or None if Nacos cannot represent its service name."""
    meta = instance.meta
    try:
        if NACOS_NAME_KEY in meta:
            nacos_name = read_name(
                meta.get(NAMESPACE_KEY), meta.get(GROUP_KEY), meta[NACOS_NAME_KEY]
            )
        else:
            # The instance is from another API. Nacos names are case-sensitive, so use the spelling
            # with which it was registered.
            nacos_name = _name_of_service(instance.shown_service)
    except Invalid:
        return None

    return nacos_name if instance.service in nacos_name.services else None


def _name_of_service(service: str) -> NacosName:
    """Return the Nacos name whose literal form is a Waypost service name, or raise ``Invalid``."""
    namespace, _, name = service.partition("/")
    has_namespace = name and namespace != PUBLIC and _LABEL.fullmatch(namespace)
    if has_namespace:
        return read_name(namespace, DEFAULT_GROUP, name)
    return read_name(PUBLIC, DEFAULT_GROUP, service)  # Any slash is a part of the Nacos name.


def read_part(field: str, text: str | None, chars_max: int) -> str:
    """Validate and return a Nacos namespace, group or service name, or raise ``Invalid``."""
    if not text or len(text) > chars_max or "@@" in text or not text.isprintable():
        raise Invalid(
            f"{(text or '')[:80]!r} is not a valid {field}. Use 1 to {chars_max} printable "
            "characters, without '@@'.",
            field=field,
        )
    return text
