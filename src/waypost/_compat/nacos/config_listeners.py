"""Serve the long polls with which Nacos HTTP clients wait for changes to configurations.

Nacos calls such a request a *listener*. It lists configurations, each with the MD5 hash of the
client's copy. The response names those whose content differs, or is empty after a timeout.
"""

import asyncio
import contextlib
from typing import Final
from urllib.parse import quote

from waypost._compat.nacos import configs
from waypost._compat.nacos.parameters import NacosParameters
from waypost._compat.nacos.payloads import ConfigId, KnownConfig
from waypost._protocol.native.wire import WATCHES_PER_CONNECTION_MAX
from waypost._server.api.http_server.request import run_until_disconnect
from waypost._server.features.container import Features
from waypost._server.registry.auth.principals import PRINCIPAL, identity_usage
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Invalid

_EARLY_MS: Final = 500
"""How long before the client's timeout a listener responds. Nacos uses the same margin."""
_WAIT_MS_MAX: Final = 120_000
"""The longest wait of a listener. Clients request 30 s by default."""
_END_OF_CONFIG = "\x01"
_END_OF_FIELD = "\x02"
"""The separators in a listener's list of configurations, and in the response to it."""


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
