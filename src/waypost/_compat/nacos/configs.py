"""Store Nacos configurations as the keys ``nacos/public/GROUP/DATA-ID`` of their namespaces.

The key's value is the content, and its flags identify the format. Nacos identifies a version of a
configuration by the MD5 hash of its content. Nacos calls a namespace a "tenant". A key that is only
a lock is no configuration.
"""

from hashlib import md5
from typing import Final
from urllib.parse import unquote

from waypost._base.protocol.native.commands import DropKey, PutKey
from waypost._base.protocol.versioned import as_of
from waypost._compat.nacos.names import DEFAULT_GROUP, PUBLIC, config_key, read_part
from waypost._compat.nacos.namespaces import namespace_for
from waypost._compat.nacos.payloads import ConfigId, ConfigPublishRequest, NoConfig
from waypost._server.catalog.tables.keys import Pair
from waypost._server.features.container import Features
from waypost._server.registry.auth.principals import PRINCIPAL, Principal, require, using_principal
from waypost.errors import Invalid, Rejected

# The content formats. A key's flags field stores an index into this tuple. The indexes are
# persisted, so new formats must be added at the end.
_FORMATS: Final = ("text", "properties", "xml", "json", "html", "yaml", "toml")

_UNSUPPORTED_ADDITIONS: Final = ("betaIps", "tag", "grayName", "encryptedDataKey")
_ANY_REVISION: Final = -1  # The expected revision that makes a `PutKey` unconditional.

_CAS_FAILED: Final = (
    "The configuration has changed and no longer matches casMd5. Read it and publish again."
)


def key_of(config: ConfigId, principal: Principal | None) -> str:
    return config_key(
        read_part("tenant", namespace_for(config.tenant, principal), 64),
        read_part("group", config.group or DEFAULT_GROUP, 128),
        read_part("dataId", config.data_id, 256),
    )


def config_of(key: str) -> ConfigId | None:
    """Return the configuration that a full key stores, or None if it stores none."""
    # A full key starts with its Waypost namespace, as in "dev/nacos/public/GROUP/DATA-ID".
    match [unquote(part) for part in key.split("/", 5)]:
        case [namespace, "nacos", segment, group, data_id] if segment and group and data_id:
            # Within a namespace, "public" stands for the tenant with the namespace's name.
            tenant = namespace if namespace and segment == PUBLIC else segment
            # A Consul client can write a key that names the tenant of another namespace.
            is_canonical = key == config_key(tenant, group, data_id)
            return ConfigId(tenant=tenant, group=group, data_id=data_id) if is_canonical else None
        case _:
            return None


def md5_of(pair: Pair | None) -> str:
    if pair is None or pair.is_only_lock:
        return ""
    return md5(_content(pair).encode(), usedforsecurity=False).hexdigest()


def query(features: Features, config: ConfigId, principal: Principal | None) -> dict[str, object]:
    """Read a configuration and return the fields of a ``ConfigQueryResponse``."""
    pair = features.registry.view(principal).catalog.keys.find(key_of(config, principal))
    if pair is None or pair.is_only_lock:
        raise NoConfig("config data not exist")
    with using_principal(principal):
        features.keys.note_read(pair.key)
    return fields_of(pair)


def fields_of(pair: Pair) -> dict[str, object]:
    return {
        "content": _content(pair),
        "contentType": _FORMATS[pair.flags if pair.flags < len(_FORMATS) else 0],
        "encryptedDataKey": "",
        "md5": md5_of(pair),
        # The key-value store does not record modification times. Report the key's revision instead,
        # because the revision also increases with each change.
        "lastModified": pair.revision,
    }


async def publish(features: Features, request: ConfigPublishRequest) -> None:
    """Store a configuration. With ``cas_md5``, only replace content that has this MD5 hash."""
    key = key_of(request, PRINCIPAL.get())
    additions = request.addition_map or {}
    require(PutKey(key, b""))  # This only checks the permission.
    for field in _UNSUPPORTED_ADDITIONS:
        if additions.get(field):
            raise Invalid(
                f"Waypost does not support gray releases or encryption. Omit {field}.",
                field=field,
            )

    revision = _ANY_REVISION
    if request.cas_md5:
        revision = await _revision_with_md5(features, key, request.cas_md5)

    form = additions.get("type") or ""
    flags = _FORMATS.index(form) if form in _FORMATS else 0
    _, was_stored = await features.keys.put(PutKey(key, request.content.encode(), flags, revision))
    if not was_stored:
        raise Rejected(_CAS_FAILED)


async def _revision_with_md5(features: Features, key: str, expected_md5: str) -> int:
    """Return a key's revision, or 0 if it is absent. Raise ``Rejected`` if its MD5 differs."""
    reads = features.registry.view(PRINCIPAL.get())
    await reads.barrier()
    pair = reads.catalog.keys.find(key)
    if pair is None:
        return 0
    if not pair.is_only_lock and expected_md5 != md5_of(pair):
        raise Rejected(_CAS_FAILED)
    return pair.revision


async def remove(features: Features, config: ConfigId) -> None:
    command = DropKey(key_of(config, PRINCIPAL.get()), is_value_only=True)
    await features.keys.drop(as_of(command, features.registry.node.catalog.version))


def _content(pair: Pair) -> str:
    # Replace invalid UTF-8, because another API may have stored arbitrary bytes in the key.
    return pair.value.decode(errors="replace")
