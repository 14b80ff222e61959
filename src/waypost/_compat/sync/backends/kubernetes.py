"""Sync instances to and from the EndpointSlices of one Kubernetes namespace, using lightkube.

The Service NAME is the Waypost service NAMESPACE/NAME, or NAME with the option ``flat``.

Each instance that the sync writes (a *copy*) is a separate EndpointSlice, with its metadata in an
annotation. Pods reach the copy through the Service with the same name. The sync never creates or
modifies that Service. The endpoints of all other slices are *originals*.

The EndpointSlices of a Service are read together, because no single slice describes the Service. A
slice omits the ports that its pods lack, and a dual-stack pod is in one slice per IP version. The
EndpointSlice controller does not preserve the order of a Service's ports, so the order is ignored.

Source: https://kubernetes.io/docs/concepts/services-networking/endpoint-slices/
"""

# lightkube does not declare the key and value types of labels and annotations.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# pyright: reportUnknownArgumentType=false

import asyncio
import ipaddress
from collections.abc import Generator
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

from waypost._compat.sync.backend import SingleWrites
from waypost._compat.sync.entries import (
    ID_KEY,
    MARK,
    BackendEntry,
    digest,
    flat_meta,
    read_instance,
)
from waypost._compat.sync.kubernetes_ports import DNS_LABEL, main_port_names, with_valid_names
from waypost._compat.sync.location import Location
from waypost.errors import Invalid, Rejected
from waypost.model import NO_PORT, Health, Instance

LIST_EVERY_S: Final = 120.0
"""How often to list all EndpointSlices again.

A broken watch looks the same as a watch without events, so the sync cannot rely on the watch alone.
"""
_SERVICE: Final = "kubernetes.io/service-name"
_MANAGER: Final = "endpointslice.kubernetes.io/managed-by"
_API_SERVER: Final = "kubernetes"
"""The Service of the Kubernetes API itself, which is never synced."""


class KubernetesBackend(SingleWrites):
    def __init__(self, location: Location) -> None:
        super().__init__(replace(location, path=location.path or "/default"))
        self._namespace = self.location.path[1:]
        if not DNS_LABEL.fullmatch(self._namespace):
            raise Invalid("The URL path must be a namespace, as in kubernetes:///default.")
        if not location.addresses and location.options.keys() & {"token-file", "ca", "cert"}:
            raise Invalid(
                "Credentials require the address of the API server. Use kubernetes://HOST:PORT."
            )

        self._port_name = location.options.get("port", "")
        self._prefix = "" if location.options.get("flat") == "true" else f"{self._namespace}/"
        self._client: AsyncClient

    def _config(self) -> KubeConfig:
        addresses = self.location.addresses
        options = self.location.options
        if not addresses:
            return KubeConfig.from_env()

        def path_of(option: str) -> str | None:
            return str(Path(options[option]).absolute()) if option in options else None

        ca = path_of("ca")
        cert = path_of("cert")
        key = path_of("key")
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
                await self._list_and_watch()
        finally:
            await self._client.close()

    async def _list_and_watch(self) -> None:
        """Read all EndpointSlices, and then apply their changes for ``LIST_EVERY_S``."""
        listing = self._client.list(EndpointSlice, chunk_size=500)
        slices = {_name_of(endpoint_slice): endpoint_slice async for endpoint_slice in listing}
        by_service: dict[str, list[EndpointSlice]] = {}
        for endpoint_slice in slices.values():
            by_service.setdefault(_service_of(endpoint_slice), []).append(endpoint_slice)

        self.unreadable.clear()
        entries = {service: self._read(service, group) for service, group in by_service.items()}
        self.show_all(entry for group in entries.values() for entry in group)

        with suppress(TimeoutError):
            async with asyncio.timeout(LIST_EVERY_S):
                await self._watch(slices, entries, listing.resourceVersion)

    async def _watch(
        self,
        slices: dict[str, EndpointSlice],
        entries: dict[str, list[BackendEntry]],
        version: str | None,
    ) -> None:
        """Apply each change to ``slices`` (by slice name) and ``entries`` (by Service name)."""
        async for kind, changed in self._client.watch(EndpointSlice, resource_version=version):
            name = _name_of(changed)
            before = slices.pop(name, changed)
            self.unreadable.pop(name, None)
            if kind != "DELETED":
                slices[name] = changed

            # A changed label moves a slice to another Service, so read both again.
            for service in {_service_of(before), _service_of(changed)}:
                old = entries.pop(service, [])
                group = [other for other in slices.values() if _service_of(other) == service]
                new = self._read(service, group)
                if new:
                    entries[service] = new
                self.show(old, new)

    def _read(self, service: str, slices: list[EndpointSlice]) -> list[BackendEntry]:
        """Return the entries of one Service, with the ready entries last.

        If an endpoint appears in several slices, the caller keeps the last entry, so a ready entry
        takes precedence.
        """
        if service == _API_SERVER:
            return []

        entries: list[BackendEntry] = []
        originals: list[EndpointSlice] = []
        for endpoint_slice in slices:
            with self.reading(_name_of(endpoint_slice)):
                # Kubernetes does not check this label, which could select another namespace.
                if not DNS_LABEL.fullmatch(service):
                    raise Invalid(f"The label {_SERVICE} is not a Service name. Correct it.")
                if MARK in _meta_of(endpoint_slice):
                    entries += self._copies_in(endpoint_slice)
                elif endpoint_slice.endpoints:
                    originals.append(endpoint_slice)

        with self.reading(f"the Service {service}"):
            if originals:
                entries += _originals_in(self._prefix + service, originals, self._port_name)
        return sorted(entries, key=lambda entry: entry.is_pickable)

    def _copies_in(self, endpoint_slice: EndpointSlice) -> list[BackendEntry]:
        """Return the entries of a slice that a sync has written, with the slice's name as key."""
        ports = _ports_of(endpoint_slice)
        if not ports:
            raise Invalid("The EndpointSlice has no port. Delete the EndpointSlice.")

        # The main port is unnamed or has the name in the ``port`` option. A sync with a different
        # option may have written the slice, so fall back to the last port (see ``_ports_for``).
        port = ports.get("") or ports.get(self._port_name) or list(ports.values())[-1]
        service = self._prefix + _service_of(endpoint_slice)
        return [
            replace(
                _entry_of(service, endpoint_slice, endpoint, port), key=_name_of(endpoint_slice)
            )
            for endpoint in endpoint_slice.endpoints or ()
        ]

    def _service_name_for(self, instance: Instance) -> str:
        """Return the name of an instance's Kubernetes Service, or raise ``Invalid``."""
        if not instance.service.startswith(self._prefix):
            raise Invalid(
                f"The service is outside the namespace {self._namespace}. Add --service "
                f"'{self._prefix}*', or ?flat=true to sync the services without a namespace."
            )

        service = instance.service.removeprefix(self._prefix)
        if service == _API_SERVER or not DNS_LABEL.fullmatch(service):
            raise Invalid("A Kubernetes Service name must be a DNS label other than 'kubernetes'.")
        return service

    def _ports_for(self, instance: Instance) -> dict[str, int]:
        """Return an instance's ports by their name in Kubernetes, with the main port last."""
        ports = with_valid_names(instance.ports)
        # Leave the main port unnamed if the instance uses the configured name for another port.
        is_taken = ports.get(self._port_name, instance.port) != instance.port
        main_name = "" if is_taken else self._port_name
        ports.pop(main_name, None)
        ports[main_name] = instance.port
        return ports

    def _slice_of(self, copy: BackendEntry) -> EndpointSlice:
        """Build the EndpointSlice for a copy, or raise ``Invalid``."""
        instance = copy.instance
        service = self._service_name_for(instance)

        address = ipaddress.ip_address(instance.host)
        if address.is_loopback or address.is_link_local or address.is_unspecified:
            raise Invalid("Kubernetes does not accept loopback or link-local addresses.")
        if instance.port == NO_PORT:
            raise Invalid("An EndpointSlice requires a port. Register the instance with a port.")

        ports = self._ports_for(instance)
        meta = flat_meta(instance) | {ID_KEY: instance.id}
        conditions = EndpointConditions(
            ready=copy.is_pickable, terminating=copy.health == "draining"
        )
        return EndpointSlice(
            metadata=ObjectMeta(
                # Kubernetes does not allow changing the address type of an EndpointSlice. Include
                # the IP version in the name, so that a change of version creates a new slice.
                name=f"{service}-v{address.version}-{digest(instance.id)}",
                labels={_SERVICE: service, _MANAGER: MARK},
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
        return self._copies_in(self._slice_of(copy))[0]

    async def put(self, copy: BackendEntry) -> None:
        with _refusals():
            await self._client.apply(self._slice_of(copy), force=True)

    async def delete(self, entry: BackendEntry) -> None:
        with _refusals(ignore_not_found=True):
            await self._client.delete(EndpointSlice, entry.key)


@contextmanager
def _refusals(*, ignore_not_found: bool = False) -> Generator[None]:
    """Raise ``Rejected`` for an API error that concerns only this request."""
    try:
        yield
    except ApiError as error:
        if error.status.code not in (400, 403, 404, 413, 422):
            raise
        if not (ignore_not_found and error.status.code == 404):
            raise Rejected(str(error)) from None


def _originals_in(
    service: str, slices: list[EndpointSlice], port_option: str
) -> list[BackendEntry]:
    """Return an entry for each pod of a Service. A pod without a main port has a ``problem``.

    The main port is the one that consumers call. ``port_option`` is the URL's ``port`` option.
    """
    offered = [
        port for endpoint_slice in slices for port in endpoint_slice.ports or () if port.port
    ]
    try:
        names = main_port_names(offered, port_option)
        problem = f"The pod has no port {names[0]!r}. Check the Service's targetPort."
    except Invalid as error:
        names = []
        problem = error.message

    def main_port(endpoint_slice: EndpointSlice) -> int | None:
        ports = _ports_of(endpoint_slice)
        return next((ports[name] for name in names if name in ports), None)

    def preference(endpoint_slice: EndpointSlice) -> tuple[bool, bool]:
        return main_port(endpoint_slice) is None, endpoint_slice.addressType != "IPv4"

    entries: list[BackendEntry] = []
    families: dict[str, str] = {}  # The address type of the first slice that has each pod.
    # A pod can be in several slices. Prefer those with the main port, and among them IPv4.
    for endpoint_slice in sorted(slices, key=preference):
        port = main_port(endpoint_slice)
        family = endpoint_slice.addressType
        for endpoint in endpoint_slice.endpoints or ():
            pod = _pod_of(endpoint)
            is_new_pod = pod not in families
            families.setdefault(pod, family)

            if port is None and is_new_pod:
                # The slices with the main port came first, so the pod is in none of them.
                entry = _entry_of(service, endpoint_slice, endpoint, None)
                entries.append(replace(entry, problem=problem))
            elif port is not None and families[pod] == family:
                entries.append(_entry_of(service, endpoint_slice, endpoint, port))
    return entries


def _entry_of(
    service: str, endpoint_slice: EndpointSlice, endpoint: Endpoint, port: int | None
) -> BackendEntry:
    host = endpoint.addresses[0]
    instance_id = f"{host}:{port}" if port else host
    instance = read_instance(service, instance_id, host, port or NO_PORT, _meta_of(endpoint_slice))
    ports = {name: number for name, number in _ports_of(endpoint_slice).items() if name}
    instance = replace(instance, zone=endpoint.zone or "", ports=ports)
    return BackendEntry(instance.id, instance, _health_of(endpoint.conditions))


def _pod_of(endpoint: Endpoint) -> str:
    """Return a key that is equal for all addresses of a pod, or the address if it is unknown."""
    target = endpoint.targetRef
    if target and target.uid:
        return target.uid
    if target and target.name:
        return target.name
    return endpoint.hostname or endpoint.addresses[0]


def _ports_of(endpoint_slice: EndpointSlice) -> dict[str, int]:
    """Return the port numbers by name. An unnamed port has the name ""."""
    return {port.name or "": port.port for port in endpoint_slice.ports or () if port.port}


def _meta_of(endpoint_slice: EndpointSlice) -> dict[str, str]:
    annotations = (endpoint_slice.metadata or ObjectMeta()).annotations or {}
    return msgspec.json.decode(annotations.get(MARK, "{}"), type=dict[str, str])


def _service_of(endpoint_slice: EndpointSlice) -> str:
    """Return a slice's Service. A slice without one gets ``_API_SERVER``, so it is skipped."""
    labels: dict[str, str] = (endpoint_slice.metadata or ObjectMeta()).labels or {}
    return labels.get(_SERVICE, _API_SERVER)


def _name_of(endpoint_slice: EndpointSlice) -> str:
    return (endpoint_slice.metadata or ObjectMeta()).name or ""


def _health_of(conditions: EndpointConditions | None) -> Health:
    if conditions is None:
        return "passing"
    if conditions.terminating:
        return "draining"
    return "critical" if conditions.ready is False else "passing"
