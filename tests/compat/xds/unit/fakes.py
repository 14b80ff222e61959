"""A fake source of xDS resources, and clients that store the resources they receive."""

from collections import deque

from waypost._compat.xds.delta import DeltaRequest, DeltaStream
from waypost._compat.xds.names import Variant, is_canonical, name_of, service_of, variant_of
from waypost._compat.xds.resources import (
    CDS,
    EDS,
    FULL_STATE_KINDS,
    LDS,
    RDS,
    Kind,
    Resource,
    Response,
)
from waypost._compat.xds.sotw import SotwRequest, SotwStream

KINDS = (LDS, RDS, CDS, EDS)


class FakeResources:
    """The resources of a set of services. Each service has a version number for its endpoints."""

    def __init__(self, *services: str) -> None:
        self.services = dict.fromkeys(services, 1)
        self.size = 1
        self.namespace = ""
        self.variants: list[Variant] = []
        """The further clusters of each service, to which its routes refer."""

    def find(self, kind: Kind, name: str) -> Resource | None:
        service = service_of(name)
        if not service:
            return None
        version = f"v{self.services.get(service, 0)}" if kind == EDS else "only"
        if kind == RDS:
            version += "".join(self.variants)
        return Resource(name, version, b"x" * self.size)

    def awaits_site(self, name: str) -> bool:
        return False

    def lists(self, name: str) -> bool:
        is_known = is_canonical(name) and service_of(name) in self.services
        return is_known and variant_of(name) in ("", *self.variants)

    def further_clusters(self, service: str) -> list[str]:
        return [name_of(service, each) for each in self.variants if service in self.services]

    def names(self) -> list[str]:
        return [name_of(service) for service in self.services]


class Client:
    """An xDS client that accepts every response, and stores the resource versions in ``have``."""

    def __init__(self, resources: FakeResources, stream: SotwStream | DeltaStream) -> None:
        self.resources = resources
        self.stream = stream
        self.names: dict[Kind, dict[str, None]] = {}
        self.have: dict[Kind, dict[str, str]] = {kind: {} for kind in KINDS}
        self.nonces: dict[Kind, str] = {}
        self.is_wild = False
        self.responses: deque[Response] = deque()
        self.requests: deque[SotwRequest | DeltaRequest] = deque()
        self.log: list[tuple[Kind, list[str], list[str]]] = []

    def request(
        self, kind: Kind, *more: str, less: tuple[str, ...] = (), wildcard: bool = False
    ) -> None:
        """Subscribe to the names in ``more``, and unsubscribe from those in ``less``."""
        names = self.names.setdefault(kind, {})
        names.update(dict.fromkeys(more))
        for name in less:
            names.pop(name, None)
        if kind == CDS and (wildcard or not (more or less)):
            self.is_wild = True
        for name in less:
            if isinstance(self.stream, DeltaStream) or not self.wants(kind, name):
                self.have[kind].pop(name, None)
        nonce = self.nonces.get(kind, "")
        if isinstance(self.stream, DeltaStream):
            requested = (*more, "*") if wildcard else more
            self.requests.append(DeltaRequest(kind, requested, less))  # No nonce.
        else:
            if wildcard:
                names["*"] = None
            self.requests.append(SotwRequest(kind, tuple(names), nonce))

    def respond(self, response: Response, error: str | None = None) -> None:
        """Queue an ACK, or a NACK if there is an error."""
        kind = response.kind
        self.nonces[kind] = response.nonce
        if isinstance(self.stream, DeltaStream):
            self.requests.append(DeltaRequest(kind, nonce=response.nonce, error=error))
        else:
            names = tuple(self.names.get(kind, ()))
            self.requests.append(SotwRequest(kind, names, response.nonce, error=error))

    def receive(self) -> Response:
        """Apply and acknowledge the next response."""
        response = self.responses.popleft()
        self.log.append(
            (response.kind, [r.name for r in response.resources], list(response.removed))
        )
        received = {resource.name: resource.version for resource in response.resources}
        have = self.have[response.kind]
        if isinstance(self.stream, SotwStream) and response.kind in FULL_STATE_KINDS:
            have.clear()
        have.update(
            {name: version for name, version in received.items() if self.wants(response.kind, name)}
        )
        for name in response.removed:
            have.pop(name, None)
        self.respond(response)
        return response

    def wants(self, kind: Kind, name: str) -> bool:
        is_listed = self.is_wild and kind == CDS and is_canonical(name)
        return is_listed or name in self.names.get(kind, {})

    def serve(self) -> None:
        """Deliver the next request to the server, and queue the server's responses."""
        request = self.requests.popleft()
        if isinstance(self.stream, SotwStream):
            assert isinstance(request, SotwRequest)
            self.stream.receive(request)
        else:
            assert isinstance(request, DeltaRequest)
            self.stream.receive(request)
        self.push()

    def push(self) -> None:
        """Queue the responses that the server has ready."""
        while (response := self.stream.take()) is not None or self.stream.due():
            if response is not None:
                self.responses.append(response)

    def settle(self) -> list[tuple[Kind, list[str], list[str]]]:
        """Exchange messages until both sides are idle, and return a summary of the responses."""
        del self.log[:]
        self.push()
        while self.requests or self.responses:
            if self.requests:
                self.serve()
            if self.responses:
                self.receive()
        return list(self.log)

    def change(self, service: str, version: int) -> None:
        """Set the version of a service's endpoints. Version 0 removes the service."""
        if version:
            self.resources.services[service] = version
        else:
            self.resources.services.pop(service, None)
        self.stream.touch([service])
