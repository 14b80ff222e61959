"""Sync instances to and from Eureka.

The backend polls the server, and converts instances with the same code as Waypost's Eureka API.

Synced instances have a one-week lease, so they remain registered if the sync stops. Their leases
are still renewed regularly, because Eureka expects a heartbeat from each instance and stops
evicting instances when too many heartbeats are missing.

Source: https://github.com/Netflix/eureka/wiki/Eureka-REST-operations
"""

import asyncio
import base64
import re
import time
from typing import Final
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from waypost._compat.eureka import bodies, statuses
from waypost._compat.eureka.instances import info_of_record, instance_of
from waypost._compat.eureka.names import app_of
from waypost._compat.sync.entries import BackendEntry, flat_meta, read_tags
from waypost._compat.sync.http_backend import HttpBackend, paced
from waypost.errors import Invalid
from waypost.model import Record

# The lease duration of a synced instance. The lease is long, so that instances stay registered
# while the sync process is down.
LEASE_S: Final = 7 * 24 * 3600

# Matches the characters that are not valid in an XML element name. Eureka's XML format uses
# metadata keys as element names, so these characters are replaced in keys.
_NOT_IN_XML_NAME: Final = re.compile(r"^(?=[0-9.-])|[^A-Za-z0-9_.-]")


class _Application(msgspec.Struct, frozen=True):
    instance: list[bodies.Fields] | bodies.Fields = []


class _Applications(msgspec.Struct, frozen=True):
    # The applications. If there is only one, older servers return an object instead of a list.
    application: list[_Application] | _Application = []


class _Response(msgspec.Struct, frozen=True):
    applications: _Applications


class EurekaBackend(HttpBackend):
    root = "/eureka"
    lag_s = 35.0  # Eureka serves reads from a cache that it refreshes every 30 s.

    async def watch(self) -> None:
        if token := self.location.token():
            basic = f"Basic {base64.b64encode(token.encode()).decode()}"
            self.headers["Authorization"] = basic if ":" in token else f"Bearer {token}"

        self._last_read: bytes | None = None
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.keep_renewing(self._renew, bodies.RENEWAL_S))
            while True:
                await paced(self._read)

    async def _read(self) -> None:
        content = (await self.request("GET", "/apps")).content
        if content == self._last_read:
            return
        self._last_read = content

        apps = msgspec.json.decode(content, type=_Response).applications.application

        entries: list[BackendEntry] = []
        self.unreadable.clear()
        for app in apps if isinstance(apps, list) else [apps]:
            instances = app.instance if isinstance(app.instance, list) else [app.instance]
            for fields in instances:
                with self.reading(f"{fields.get('app')}/{fields.get('instanceId')}"):
                    entries.append(_entry_of(fields))
        self.show_all(entries)

    async def _renew(self, entry: BackendEntry) -> None:
        await self.request("PUT", _path_of(entry))

    def stored(self, copy: BackendEntry) -> BackendEntry:
        if "/" in app_of(copy.instance.service):
            raise Invalid("A Eureka application name must not contain a slash.")
        return _entry_of(_fields_of(copy))

    async def put(self, copy: BackendEntry) -> None:
        # Set a current timestamp, because Eureka ignores a registration whose timestamp is older
        # than that of the existing registration.
        fields = _fields_of(copy) | {"lastDirtyTimestamp": str(time.time_ns() // 1_000_000)}
        app_path, _, _ = _path_of(copy).rpartition("/")
        await self.request("POST", app_path, json={"instance": fields})

    async def delete(self, entry: BackendEntry) -> None:
        await self.request("DELETE", _path_of(entry), accept=(404,))


def _path_of(entry: BackendEntry) -> str:
    return f"/apps/{quote(app_of(entry.instance.service), safe='')}/{quote(entry.key, safe='')}"


def _entry_of(fields: bodies.Fields) -> BackendEntry:
    # Reset the timestamp and the lease duration. The sync sets its own values for both, which must
    # not count as a difference when entries are compared.
    info = replace(bodies.read_info(fields), dirty_ms=0, duration_s=bodies.DURATION_S)
    instance = instance_of(info)
    instance = replace(instance, tags=read_tags(instance.meta))
    health, *_ = statuses.health_of(info.status)
    return BackendEntry(info.instance_id, instance, health, is_spare=bodies.is_spare(fields))


def _fields_of(copy: BackendEntry) -> bodies.Fields:
    """Convert a copy, which is an instance that the sync writes, to Eureka's JSON fields."""
    instance = replace(copy.instance, meta=flat_meta(copy.instance))
    record = Record(
        instance, copy.health, since_ms=0, why="", suspect=False, session="", revision=0
    )
    status = statuses.status_of(record, is_resolvable=copy.is_pickable)
    # Report OUT_OF_SERVICE as DOWN, because a registration request cannot switch an existing Eureka
    # instance between UP and OUT_OF_SERVICE.
    if status == "OUT_OF_SERVICE":
        status = "DOWN"

    info = info_of_record(record, status=status, override="UNKNOWN", ttl_ms=0)
    metadata = {_NOT_IN_XML_NAME.sub("_", key): text for key, text in sorted(info.metadata.items())}
    return bodies.fields_of(replace(info, duration_s=LEASE_S, metadata=metadata))
