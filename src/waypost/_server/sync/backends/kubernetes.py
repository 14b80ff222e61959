"""Sync instances to and from the EndpointSlices of one Kubernetes namespace, using lightkube.

Each synced instance is written as a separate EndpointSlice, with its metadata in an annotation.
Pods reach the instance through the Service with the same service name. The sync never creates or
modifies that Service.

Source: https://kubernetes.io/docs/concepts/services-networking/endpoint-slices/
"""

# lightkube does not declare the key and value types of labels and annotations.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# pyright: reportUnknownArgumentType=false

import asyncio
import ipaddress
import re
from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
from lightkube import ApiError, AsyncClient, KubeConfig
from lightkube.config.models import Cluster, User
from lightkube.models.discovery_v1 import Endpoint, EndpointConditions, EndpointPort
from lightkube.models.meta_v1 import ObjectMeta
from lightkube.resources.discovery_v1 import EndpointSlice
from msgspec.structs import replace

from waypost._server.sync.backend import SingleWrites
from waypost._server.sync.entries import (
    ID_KEY,
    MARK,
    BackendEntry,
    digest,
    flat_meta,
    read_instance,
)
from waypost._server.sync.location import Location
from waypost.errors import Invalid, Rejected
from waypost.model import NO_PORT, Health

LIST_EVERY_S: Final = 120.0
"""How often to list all EndpointSlices again.

A broken watch looks the same as a watch without events, so the sync cannot rely on the watch alone.
"""
_SERVICE: Final = "kubernetes.io/service-name"
_MANAGER: Final = "endpointslice.kubernetes.io/managed-by"
_API_SERVER: Final = "kubernetes"
_LABEL: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")


class KubernetesBackend(SingleWrites):
    def __init__(self, location: Location) -> None:
        super().__init__(replace(location, path=location.path or "/default"))
        self._namespace = self.location.path[1:]
        if not _LABEL.fullmatch(self._namespace):
            raise Invalid("The URL path must be a namespace, as in kubernetes:///default.")
        if not location.addresses and location.options.keys() & {"token-file", "ca", "cert"}:
            raise Invalid(
                "Credentials require the address of the API server. Use kubernetes://HOST:PORT."
            )
        self._port_name = location.options.get("port", "")
        self._client: AsyncClient

    def _config(self) -> KubeConfig:
        addresses, options = self.location.addresses, self.location.options
        if not addresses:
            return KubeConfig.from_env()
        ca, cert, key = (
            str(Path(options[name]).absolute()) if name in options else None
            for name in ("ca", "cert", "key")
        )
        server = f"https://{addresses[self.attempts % len(addresses)]}"
        return KubeConfig.from_one(
            cluster=Cluster(server=server, certificate_auth=ca),
            user=User(token=self.location.token() or None, client_cert=cert, client_key=key),
        )

    async def follow(self) -> None:
        config = self._config().get(self.location.options.get("context"))
        self._client = AsyncClient(config, self._namespace, field_manager=MARK, trust_env=False)
        try:
            while True:
                listing = self._client.list(EndpointSlice, chunk_size=500)
                self.unreadable.clear()
                slices = {_name_of(each): self._read(each) async for each in listing}
                self.show_all(_merged(slices.values()))
                with suppress(TimeoutError):
                    async with asyncio.timeout(LIST_EVERY_S):
                        await self._watch(slices, listing.resourceVersion)
        finally:
            await self._client.close()

    async def _watch(self, slices: dict[str, list[BackendEntry]], version: str | None) -> None:
        async for kind, changed in self._client.watch(EndpointSlice, resource_version=version):
            old = slices.pop(_name_of(changed), [])
            new = [] if kind == "DELETED" else self._read(changed)
            if new:
                slices[_name_of(changed)] = new
            names = {entry.instance.service for entry in old + new}
            related = (
                each for each in slices.values() if each and each[0].instance.service in names
            )
            self.show(old, _merged(related))

    def _read(self, found: EndpointSlice) -> list[BackendEntry]:
        entries: list[BackendEntry] = []
        with self.reading(_name_of(found)):
            entries += self._entries_of(found)
        return entries

    def _entries_of(self, found: EndpointSlice) -> list[BackendEntry]:
        metadata = found.metadata or ObjectMeta()
        service = (metadata.labels or {}).get(_SERVICE, _API_SERVER)
        if service == _API_SERVER:
            return []
        ports = {each.name or "": each.port for each in found.ports or () if each.port}
        port = ports.get(self._port_name) or next(iter(ports.values()), NO_PORT)
        ports.pop("", None)
        meta = msgspec.json.decode(
            (metadata.annotations or {}).get(MARK, "{}"), type=dict[str, str]
        )
        entries: list[BackendEntry] = []
        for endpoint in found.endpoints or ():
            host = endpoint.addresses[0]
            instance = read_instance(service, f"{host}:{port}", host, port, meta)
            instance = replace(instance, zone=endpoint.zone or "", ports=ports)
            key = _name_of(found) if MARK in meta else instance.id
            entries.append(BackendEntry(key, instance, _health_of(endpoint.conditions)))
        return entries

    def _slice_of(self, copy: BackendEntry) -> EndpointSlice:
        instance = copy.instance
        if instance.service == _API_SERVER or not _LABEL.fullmatch(instance.service):
            raise Invalid("A Kubernetes Service name must be a DNS label other than 'kubernetes'.")
        address = ipaddress.ip_address(instance.host)
        if address.is_loopback or address.is_link_local or address.is_unspecified:
            raise Invalid("Kubernetes does not accept loopback or link-local addresses.")
        ports = {name: port for name, port in instance.ports.items() if _LABEL.fullmatch(name)}
        ports[self._port_name] = instance.port
        meta = flat_meta(instance) | {ID_KEY: instance.id}
        conditions = EndpointConditions(
            ready=copy.is_pickable, terminating=copy.health == "draining"
        )
        return EndpointSlice(
            metadata=ObjectMeta(
                # Kubernetes does not allow changing the address type of an EndpointSlice. Include
                # the IP version in the name, so that a change of version creates a new slice.
                name=f"{instance.service}-v{address.version}-{digest(instance.id)}",
                labels={_SERVICE: instance.service, _MANAGER: MARK},
                annotations={MARK: msgspec.json.encode(meta).decode()},
            ),
            addressType=f"IPv{address.version}",
            endpoints=[
                Endpoint(
                    addresses=[str(address)], conditions=conditions, zone=instance.zone or None
                )
            ],
            ports=[EndpointPort(name=name, port=port) for name, port in ports.items()],
        )

    def stored(self, copy: BackendEntry) -> BackendEntry:
        return self._entries_of(self._slice_of(copy))[0]

    async def put(self, copy: BackendEntry) -> None:
        with _refusals():
            await self._client.apply(self._slice_of(copy), force=True)

    async def delete(self, entry: BackendEntry) -> None:
        with _refusals(accept=404):
            await self._client.delete(EndpointSlice, entry.key)


@contextmanager
def _refusals(accept: int = 0) -> Generator[None]:
    try:
        yield
    except ApiError as error:
        if error.status.code not in (400, 403, 404, 413, 422):
            raise
        if error.status.code != accept:
            raise Rejected(str(error)) from None


def _merged(slices: Iterable[list[BackendEntry]]) -> list[BackendEntry]:
    """Flatten the entries of several EndpointSlices into one list, with ready entries last.

    If an endpoint appears in several slices, the caller keeps the last entry, so a ready entry
    takes precedence.
    """
    return sorted((entry for each in slices for entry in each), key=lambda entry: entry.is_pickable)


def _name_of(found: EndpointSlice) -> str:
    return (found.metadata or ObjectMeta()).name or ""


def _health_of(conditions: EndpointConditions | None) -> Health:
    if conditions is None:
        return "passing"
    if conditions.terminating:
        return "draining"
    return "critical" if conditions.ready is False else "passing"
