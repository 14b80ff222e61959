"""Sync instances to and from the EndpointSlices of one Kubernetes namespace, using lightkube.

The Service NAME is the Waypost service NAMESPACE/NAME, or NAME with the option ``flat``.

Each copy is a separate EndpointSlice, with its metadata in an annotation. Pods reach the copy
through the Service with the same name. The sync never creates or modifies that Service. The
endpoints of all other slices are originals.

The EndpointSlices of a Service are read together, because no single slice describes the Service. A
slice omits the ports that its pods lack, and a dual-stack pod is in one slice per IP version. The
EndpointSlice controller does not preserve the order of a Service's ports, so the order is ignored.

A Waypost instance has one main port, which consumers call, and may have further named ports.
Kubernetes has no main port, so the sync chooses one by the ports' names and protocols. Kubernetes
also requires every port name to be a DNS label.

Source: https://kubernetes.io/docs/concepts/services-networking/endpoint-slices/
"""

import asyncio
import ipaddress
import re
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import httpx2
import msgspec
from lightkube import ApiError, AsyncClient, KubeConfig, SingleConfig
from lightkube.config.client_adapter import verify_cluster
from lightkube.config.models import Cluster, User
from lightkube.models.discovery_v1 import Endpoint, EndpointConditions, EndpointPort
from lightkube.models.meta_v1 import ObjectMeta
from lightkube.resources.discovery_v1 import EndpointSlice
from msgspec.structs import replace

from waypost._base.net.tls import as_lenient_as_curl
from waypost._compat.sync.backend import SingleWrites
from waypost._compat.sync.entries import (
    ID_KEY,
    MARK,
    BackendEntry,
    SyncStep,
    digest,
    flat_meta,
    read_instance,
)
from waypost._compat.sync.location import Location
from waypost.errors import Invalid, Rejected
from waypost.model import NO_PORT, Health, Instance

DNS_LABEL: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_LABEL_CHARS_MAX: Final = 63  # The maximum length of a DNS label (RFC 1123).

# The words that Helm charts commonly use in the name of a port that is not meant for consumers.
_AUXILIARY: Final = re.compile(
    r"\b(metrics?|prom(etheus)?|exporter|monitoring|telemetry|health(z|check)?|admin|management"
    r"|mgmt|actuator|jmx|stats|status|probes?|readiness|liveness|debug|pprof)\b"
)

# An `appProtocol` or a port name that denotes HTTP or gRPC, with an optional Istio suffix.
_WEB: Final = re.compile(r"(kubernetes\.io/)?(https?|http2|h2c|grpc|wss?)(-.*)?")

# lightkube does not declare the key and value types of labels and annotations.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# pyright: reportUnknownArgumentType=false


# How often to list all EndpointSlices again. A broken watch looks the same as a watch without
# events, so the sync cannot rely on the watch alone.
LIST_EVERY_S: Final = 120.0

_SERVICE: Final = "kubernetes.io/service-name"
_MANAGER: Final = "endpointslice.kubernetes.io/managed-by"
_API_SERVER: Final = "kubernetes"  # The Service of the Kubernetes API, which is never synced.

# The Service name under which the slices without a Service are grouped. They are not synced.
_NO_SERVICE: Final = "(none)"

_UNNAMED: Final = ""  # The name of a port without a name.


def main_port_names(ports: Sequence[EndpointPort], wanted: str) -> list[str]:
    """Return the name of the port that consumers call, or its names if it has several.

    ``wanted`` is the ``port`` option of the registry URL, or "" if the URL has no such option.

    Raises:
        Invalid: No port is suitable, or several ports are equally suitable.
    """
    if not ports:
        raise Invalid("The Service has no port. Add a port to the Service.")

    names = ", ".join(sorted({port.name or "(unnamed)" for port in ports}))
    if wanted:
        # Match the name, or else the application protocol, or else take an unnamed port.
        ports = (
            [port for port in ports if port.name == wanted]
            or [port for port in ports if port.appProtocol == wanted]
            or [port for port in ports if not port.name]
        )
        if not ports:
            raise Invalid(
                f"None of the ports ({names}) has the name or appProtocol {wanted!r}. Rename a "
                "port, or change ?port= in the URL."
            )

    # Each rule narrows the choice, unless no port satisfies the rule.
    ports = [port for port in ports if not _AUXILIARY.search(port.name or "")] or ports
    ports = [port for port in ports if port.protocol in (None, "TCP")] or ports
    ports = [port for port in ports if port.name == "http"] or ports
    ports = [port for port in ports if _WEB.fullmatch(port.appProtocol or port.name or "")] or ports

    chosen = sorted({port.name or "" for port in ports})
    if len(chosen) > 1 and len({port.port for port in ports}) > 1:
        raise Invalid(
            f"The main port is ambiguous ({names}). Name one port 'http', or add ?port=NAME to "
            "the URL."
        )
    return chosen


def with_valid_names(ports: dict[str, int]) -> dict[str, int]:
    """Return the ports with names that Kubernetes accepts. A name that is already valid is kept."""
    labeled = {name: port for name, port in ports.items() if DNS_LABEL.fullmatch(name)}
    for name in sorted(ports.keys() - labeled.keys()):
        label = re.sub(r"[^a-z0-9]+", "-", name.lower())[:_LABEL_CHARS_MAX].strip("-")
        collides = labeled.get(label, ports[name]) != ports[name]
        if not label or collides:
            raise Invalid(
                f"The port name {name!r} cannot be converted to a unique DNS label, which "
                "Kubernetes requires. Rename the port."
            )
        labeled[label] = ports[name]
    return labeled


class KubernetesBackend(SingleWrites):
    """Watches the EndpointSlices of a namespace, and writes one slice for each copy."""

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
        # The timeout that ends the current watch, if there is one.
        self._next_list: asyncio.Timeout | None = None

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
        assert config is not None  # Without a default, ``get`` raises an error instead.
        self._client = AsyncClient(
            config,
            self._namespace,
            field_manager=MARK,
            trust_env=False,
            transport=_transport(config),
        )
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
            async with asyncio.timeout(LIST_EVERY_S) as timeout:
                self._next_list = timeout
                try:
                    await self._watch(slices, entries, listing.resourceVersion)
                finally:
                    self._next_list = None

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
        if service in (_API_SERVER, _NO_SERVICE):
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

        port = self._main_port_of_copy(ports)
        service = self._prefix + _service_of(endpoint_slice)
        entries: list[BackendEntry] = []
        for endpoint in endpoint_slice.endpoints or ():
            entry = _entry_of(service, endpoint_slice, endpoint, port)
            entries.append(replace(entry, key=_name_of(endpoint_slice)))
        return entries

    def _main_port_of_copy(self, ports: dict[str, int]) -> int:
        for name in (_UNNAMED, self._port_name):
            if name in ports:
                return ports[name]
        # A sync with a different ``port`` option has written the slice.
        return list(ports.values())[-1]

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
        """Return the ports to write for an instance, by their name in Kubernetes.

        The main port gets the name in the URL's ``port`` option, or no name if the option is unset
        or names another port. It is always listed last, so that a sync with a different option can
        find it too.
        """
        ports = with_valid_names(instance.ports)
        main_name = self._port_name
        if main_name in ports and ports[main_name] != instance.port:
            main_name = _UNNAMED

        ports.pop(main_name, None)  # An existing key would keep its position.
        ports[main_name] = instance.port
        return ports

    def _slice_of(self, copy: BackendEntry) -> EndpointSlice:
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

    async def write(self, steps: Sequence[SyncStep]) -> list[str]:
        try:
            return await super().write(steps)
        except ExceptionGroup as errors:
            # A watch outlives its credentials. End it, so that the next list is refused as well,
            # and ``follow`` starts again with the renewed files.
            is_refused = any(
                isinstance(error, ApiError) and error.status.code == 401
                for error in errors.exceptions
            )
            if is_refused and self._next_list is not None and not self._next_list.expired():
                self._next_list.reschedule(0)
            raise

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
    """Return the entries for the pods of a Service.

    The entries have the Service's main port, which the URL's ``port`` option can select. A pod
    without that port cannot be synced.
    """
    ipv4_slices = [candidate for candidate in slices if candidate.addressType == "IPv4"]
    other_slices = [candidate for candidate in slices if candidate.addressType != "IPv4"]
    ipv4_first = ipv4_slices + other_slices

    try:
        port_names = main_port_names(_all_ports_of(slices), port_option)
    except Invalid as error:
        return _unusable_entries(service, ipv4_first, error.message, usable_pods=())

    entries: list[BackendEntry] = []
    address_type_by_pod: dict[str, str] = {}
    without_main_port: list[EndpointSlice] = []
    for endpoint_slice in ipv4_first:
        port = _first_port_named(port_names, endpoint_slice)
        if port is None:
            without_main_port.append(endpoint_slice)
            continue

        # A dual-stack pod is synced only with the address type of its first slice.
        address_type = endpoint_slice.addressType
        for endpoint in endpoint_slice.endpoints or ():
            chosen_type = address_type_by_pod.setdefault(_pod_of(endpoint), address_type)
            if address_type == chosen_type:
                entries.append(_entry_of(service, endpoint_slice, endpoint, port))

    problem = f"The pod has no port {port_names[0]!r}. Check the Service's targetPort."
    return entries + _unusable_entries(
        service, without_main_port, problem, usable_pods=address_type_by_pod.keys()
    )


def _unusable_entries(
    service: str, slices: list[EndpointSlice], problem: str, *, usable_pods: Iterable[str]
) -> list[BackendEntry]:
    """Return one entry that reports ``problem`` for each pod, except for the ``usable_pods``."""
    entries: list[BackendEntry] = []
    seen_pods = set(usable_pods)
    for endpoint_slice in slices:
        for endpoint in endpoint_slice.endpoints or ():
            pod = _pod_of(endpoint)
            if pod not in seen_pods:
                seen_pods.add(pod)
                entry = _entry_of(service, endpoint_slice, endpoint, port=None)
                entries.append(replace(entry, problem=problem))
    return entries


def _all_ports_of(slices: list[EndpointSlice]) -> list[EndpointPort]:
    """Return the ports of all slices, except for those without a number."""
    ports: list[EndpointPort] = []
    for endpoint_slice in slices:
        ports += [port for port in endpoint_slice.ports or () if port.port]
    return ports


def _first_port_named(names: list[str], endpoint_slice: EndpointSlice) -> int | None:
    """Return the port number for the first of ``names`` that a slice has, if there is one."""
    ports = _ports_of(endpoint_slice)
    return next((ports[name] for name in names if name in ports), None)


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
    return {port.name or _UNNAMED: port.port for port in endpoint_slice.ports or () if port.port}


def _meta_of(endpoint_slice: EndpointSlice) -> dict[str, str]:
    annotations = (endpoint_slice.metadata or ObjectMeta()).annotations or {}
    return msgspec.json.decode(annotations.get(MARK, "{}"), type=dict[str, str])


def _service_of(endpoint_slice: EndpointSlice) -> str:
    labels: dict[str, str] = (endpoint_slice.metadata or ObjectMeta()).labels or {}
    return labels.get(_SERVICE, _NO_SERVICE)


def _transport(config: SingleConfig) -> httpx2.AsyncHTTPTransport:
    """Create the transport that lightkube 1.0 would, but without its strict checks of the CA."""
    context = verify_cluster(
        config.cluster, config.user or User(), config.abs_file, trust_env=False
    )
    return httpx2.AsyncHTTPTransport(verify=as_lenient_as_curl(context), trust_env=False)


def _name_of(endpoint_slice: EndpointSlice) -> str:
    return (endpoint_slice.metadata or ObjectMeta()).name or ""


def _health_of(conditions: EndpointConditions | None) -> Health:
    if conditions is None:
        return "passing"
    if conditions.terminating:
        return "draining"
    return "critical" if conditions.ready is False else "passing"
