"""The configuration routes of the Nacos HTTP API, in versions 1 to 3.

Clients delete their local copy of a configuration when they receive a 404. That status is therefore
only sent after a quorum has confirmed that the configuration does not exist.

A client listens for changes with a long poll, which lists configurations, each with the MD5 hash of
the client's copy. The response names those whose content differs, or is empty after a timeout.
"""

import asyncio
import contextlib
from typing import Final
from urllib.parse import quote

import msgspec

from waypost._base.protocol.access.key_names import full_key
from waypost._base.protocol.native.wire import WATCHES_PER_CONNECTION_MAX
from waypost._compat.nacos import configs
from waypost._compat.nacos.catalog_view import page_fields, page_of
from waypost._compat.nacos.names import PUBLIC, waypost_namespace
from waypost._compat.nacos.namespaces import namespace_for
from waypost._compat.nacos.parameters import NacosParameters
from waypost._compat.nacos.payloads import (
    ConfigId,
    ConfigPublishRequest,
    Envelope,
    KnownConfig,
    NoConfig,
    NotServed,
)
from waypost._server.api.http_server.app import compacted, response_of
from waypost._server.api.http_server.request import run_until_disconnect
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.catalog.tables.keys import Pair
from waypost._server.features.container import Features
from waypost._server.registry.auth.principals import PRINCIPAL, identity_usage
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Invalid

# How long before the client's timeout a listener responds. Nacos uses the same margin.
_EARLY_MS: Final = 500

_WAIT_MS_MAX: Final = 120_000  # The longest wait of a listener. Clients request 30 s by default.

# The separators in a listener's list of configurations, and in the response to it.
_END_OF_CONFIG = "\x01"
_END_OF_FIELD = "\x02"

_RESOURCE_NOT_FOUND: Final = 20_004


class ConfigListeners:
    def __init__(self, features: Features) -> None:
        self._registry = features.registry
        self._listeners: set[asyncio.Event] = set()
        self._is_closing = False

    def close(self) -> None:
        """Complete all waiting listeners, and stop new ones from waiting."""
        self._is_closing = True
        for wakeup in self._listeners:
            wakeup.set()

    async def listen(self, params: NacosParameters) -> object:
        """Wait until a configuration differs from the client's copy, and name those that do."""
        principal = PRINCIPAL.get()
        request = params.request
        configs_by_key = {
            configs.key_of(config, principal): config
            async for config in cooperatively(_parse_listened_configs(params))
        }

        reads = self._registry.view(principal)
        wakeup = asyncio.Event()
        changed: list[KnownConfig] = []

        async def update_changed() -> None:
            wakeup.clear()
            changed[:] = [
                config
                async for key, config in cooperatively(configs_by_key.items())
                if configs.md5_of(reads.catalog.keys.find(key)) != config.md5
            ]

        async def wait_for_change() -> None:
            while not changed and not self._is_closing:
                await wakeup.wait()
                await update_changed()

        usage = identity_usage(principal)
        # Count the memory toward the client's limit. The request holds the list three times: as a
        # form, as parsed text and as keys.
        size = 3 * len(params.listening_configs)
        with contextlib.ExitStack() as stack:
            request.client.info.hold_watch(usage, size)
            stack.callback(request.client.info.release_watch, usage, size)
            self._listeners.add(wakeup)
            stack.callback(self._listeners.discard, wakeup)

            async for key in cooperatively(configs_by_key):
                stack.callback(reads.key_waits.on_key(key, wakeup.set))

            await update_changed()
            wait_s = 0 if changed else _wait_s(params)
            if wait_s:
                await run_until_disconnect(wait_for_change(), request, asyncio.sleep(wait_s))

        return "".join([_line_of(config) async for config in cooperatively(changed)])


def _parse_listened_configs(params: NacosParameters) -> list[KnownConfig]:
    """Parse a listener's list, whose entries have a data id, a group, an MD5 and maybe a tenant."""
    lines = params.listening_configs.rstrip(_END_OF_CONFIG).split(_END_OF_CONFIG)
    are_well_formed = (line.count(_END_OF_FIELD) in (2, 3) for line in lines)
    if len(lines) > WATCHES_PER_CONNECTION_MAX or not all(are_well_formed):
        raise Invalid(
            f"Listening-Configs must have 1 to {WATCHES_PER_CONNECTION_MAX} entries of the form "
            "dataId%02group%02md5%02tenant%01. The tenant is optional.",
            field="Listening-Configs",
        )

    listened: list[KnownConfig] = []
    for line in lines:
        data_id, group, md5, *optional = line.split(_END_OF_FIELD)
        tenant = optional[0] if optional else ""
        listened.append(KnownConfig(md5, data_id=data_id, group=group, tenant=tenant))
    return listened


def _line_of(config: ConfigId) -> str:
    """Return the entry that names a changed configuration in the response."""
    fields = [config.data_id or "", config.group or ""]
    if config.tenant:
        fields.append(config.tenant)
    return quote(_END_OF_FIELD.join(fields) + _END_OF_CONFIG, safe="")


def _wait_s(params: NacosParameters) -> float:
    """Return how long a listener may wait for a change, or 0 if it must respond at once."""
    headers = params.request.headers
    timeout = headers.get("long-pulling-timeout", "")[:12]  # Limit the parsing cost.
    if not timeout.isdecimal() or headers.get("long-pulling-timeout-no-hangup") == "true":
        return 0

    wait_ms = max(int(timeout) - _EARLY_MS, _EARLY_MS)
    return min(wait_ms, _WAIT_MS_MAX) / 1000


class ConfigRoutes:
    """Reads, searches, publishes and deletes configurations for the current principal."""

    def __init__(self, features: Features) -> None:
        self._features = features
        self._registry = features.registry

    async def get_v1(self, params: NacosParameters) -> object:
        """Return a configuration's content, its details, or the result of a search."""
        if params.search:
            return _json_response(await self._search(params))
        if params.show == "all":
            return await self.details(params)

        fields = await self._query(params)
        headers = [
            (b"config-type", str(fields["contentType"]).encode()),
            (b"content-md5", str(fields["md5"]).encode()),
            (b"cache-control", b"no-cache,no-store"),
        ]
        content = str(fields["content"]).encode()
        return BufferedResponse.of(content, 200, b"text/plain;charset=UTF-8", headers)

    async def get_v3(self, params: NacosParameters) -> object:
        try:
            return {"resultCode": 200, "errorCode": 0, "success": True} | await self._query(params)
        except NoConfig as error:
            # Unlike the other routes, this one reports a missing configuration with status 200.
            return Envelope(_RESOURCE_NOT_FOUND, error.message)

    async def search_v3(self, params: NacosParameters) -> object:
        page = await self._search(msgspec.structs.replace(params, search=params.search or "blur"))
        return _json_response([b'{"code":0,"message":"success","data":', *page, b"}"])

    async def content(self, params: NacosParameters) -> object:
        return (await self._query(params))["content"]

    async def details(self, params: NacosParameters) -> object:
        fields = await self._query(params)
        return _details(_config_of(params), fields)

    async def _query(self, params: NacosParameters) -> dict[str, object]:
        config = _config_of(params)
        principal = PRINCIPAL.get()
        try:
            return configs.query(self._features, config, principal)
        except NoConfig:
            # This node may lag behind, so catch up before reporting that nothing exists.
            await self._registry.view(principal).barrier()
            return configs.query(self._features, config, principal)

    async def publish(self, params: NacosParameters) -> object:
        config = _config_of(params)
        headers = params.request.headers
        if not params.content:
            raise Invalid("The content parameter is required.", field="content")

        request = ConfigPublishRequest(
            content=params.content,
            cas_md5=params.cas_md5 or headers.get("casmd5"),
            addition_map={
                "type": params.type,
                "betaIps": headers.get("betaips"),
                "encryptedDataKey": params.encrypted_data_key,
            },
            tenant=config.tenant,
            group=config.group,
            data_id=config.data_id,
        )
        await configs.publish(self._features, request)
        return True

    async def remove(self, params: NacosParameters) -> object:
        await configs.remove(self._features, _config_of(params))
        return True

    async def stored(self, prefix: str = "") -> list[tuple[ConfigId, Pair]]:
        reads = self._registry.view(PRINCIPAL.get())
        reads.admit("list")

        stored: list[tuple[ConfigId, Pair]] = []
        async for chunk in cooperatively(reads.catalog.keys.chunks_under(prefix)):
            async for pair in cooperatively(chunk):
                config = configs.config_of(pair.key)
                if config is not None and not pair.is_only_lock:
                    stored.append((config, pair))
        return stored

    async def _search(self, params: NacosParameters) -> list[bytes]:
        """Return one page of the matching configurations, as chunks of JSON."""
        unsupported_filters = (
            params.app_name,
            params.tags,
            params.config_tags,
            params.detail,
            params.config_detail,
        )
        if any(unsupported_filters):
            raise NotServed(
                "Waypost cannot search by application, tag or content. Search by group and dataId."
            )

        wanted = _config_of(params)
        tenant = namespace_for(wanted.tenant, PRINCIPAL.get())
        prefix = full_key("nacos/", waypost_namespace(tenant))

        def matches(text: str | None, pattern: str | None) -> bool:
            if not pattern:
                return True
            if params.search == "blur":  # This is Nacos's name for a search with wildcards.
                return _is_like(text or "", pattern)
            return text == pattern

        matching = [
            (config, pair)
            async for config, pair in cooperatively(await self.stored(prefix))
            if config.tenant == tenant
            and matches(config.group, wanted.group)
            and matches(config.data_id, wanted.data_id)
        ]
        return await self._encode_page(matching, params, wanted.tenant)

    async def _encode_page(
        self, matching: list[tuple[ConfigId, Pair]], params: NacosParameters, tenant: str | None
    ) -> list[bytes]:
        """Encode the requested page in chunks, so that a large page does not block the event loop.

        ``tenant`` is Nacos's word for a namespace. It is shown as the client has sent it.
        """
        head = page_fields(len(matching), params.page_no, params.page_size)
        open_object = msgspec.json.encode(head).removesuffix(b"}")
        parts = [open_object + b',"pageItems":[']
        page = page_of(matching, params.page_no, params.page_size)
        async for config, pair in cooperatively(page):
            self._features.keys.note_read(pair.key)
            as_sent = msgspec.structs.replace(config, tenant=tenant)
            item = msgspec.json.encode(_details(as_sent, configs.fields_of(pair)))
            is_first_item = len(parts) == 1
            parts.append(item if is_first_item else b"," + item)
        return [*parts, b"]}"]


def _json_response(chunks: list[bytes]) -> object:
    return response_of(compacted(chunks), b"application/json", [])


def _config_of(params: NacosParameters) -> ConfigId:
    """Return the configuration that a request names.

    Raise ``NotServed`` for an export, and for a request about a gray release (a version for only
    some clients), which must not affect the configuration itself.
    """
    if params.tag or params.beta or params.export or params.export_v2:
        raise NotServed(
            "Waypost does not support gray releases or exports of configurations. Omit tag, beta "
            "and export."
        )
    return ConfigId(
        tenant=params.tenant or params.namespace_id,
        group=params.group or params.group_name,
        data_id=params.data_id,
    )


def _is_like(text: str, pattern: str) -> bool:
    """Return True if the text matches a pattern in which ``*`` stands for any characters."""
    # Limiting the number of splits bounds the work for a pattern with many stars.
    first, *others = pattern.split("*", len(text) + 1)
    if not others or not text.startswith(first):
        return text == pattern

    # The text starts with the first part. Find the middle parts in order, and then the last part.
    *middle, last = others
    rest = text.removeprefix(first)
    for part in filter(None, middle):
        _, separator, rest = rest.partition(part)
        if not separator:
            return False
    return rest.endswith(last)


def _details(config: ConfigId, fields: dict[str, object]) -> dict[str, object]:
    """Return a configuration's fields, with its identifiers under the names of every version."""
    names_v3 = {"namespaceId": config.tenant or PUBLIC, "groupName": config.group}
    return fields | config.as_sent() | names_v3 | {"type": fields["contentType"], "appName": ""}
