"""Handle the native requests that read the registry once, without opening a watch."""

from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.access.identities import Grants, Whoami
from waypost._base.protocol.health_checks import SEVERITIES, CheckState
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.routing.readiness import decode_ready
from waypost._server.api.native.requester import Requester, within_limits
from waypost._server.features.container import Features
from waypost._server.features.diagnostics.bundle import node_bundle
from waypost._server.features.diagnostics.search import search
from waypost._server.features.keys.listing import list_keys
from waypost._server.features.rollouts.readiness import readiness_of
from waypost._server.registry.auth.principals import PRINCIPAL, require_request
from waypost._server.registry.auth.token_expiry import left_ms
from waypost._server.registry.node import Node
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively, sorted_cooperatively
from waypost.errors import Rejected
from waypost.model import validate_query, validate_service

# The limit on the keys and values in an INSPECT response. It bounds the memory for one request, and
# fits the mapping of 10,000 Dubbo interfaces.
_INSPECTED_BYTES_MAX: Final = 1 << 20

_TAG_BYTES: Final = 64  # The approximate memory of a decoded tag, in addition to its text.

# The largest instance count for which the service list is built synchronously. If the catalog has
# more instances, the list is built in a task that periodically yields to the event loop, so that
# other requests are not delayed.
_LISTED_AT_ONCE: Final = 2_000


def resolve(requester: Requester, frame_id: int, request: wire.Resolve) -> None:
    """Respond with the instances of a service, without a task if that is possible."""
    service = validate_service(request.service)
    if service != request.service:
        request = replace(request, service=service)
    if not request.query.is_plain:
        validate_query(request.query)

    reads = requester.reads_across_sites
    is_behind = request.min_revision and request.min_revision > reads.revision
    needs_no_wait = request.consistency == "default" and not is_behind
    encoded = reads.resolve_encoded(request) if needs_no_wait else None
    if encoded is not None:
        requester.connection.send(wire.RESOLVED, frame_id, encoded)
        return

    # This lookup raises Denied if the client lacks access, before a task is started.
    reads.catalog.service(service)
    size = len(wire.encode(request)) + _TAG_BYTES * len(request.query.tags)
    task = requester.respond_later(
        frame_id, wire.RESOLVED, lambda: _resolve_later(requester, request), size=size
    )
    if needs_no_wait:
        # The task only has to build the response, which may be large. Have the connection hold
        # back its later requests until that response has been sent.
        requester.connection.wait_for(task)


async def _resolve_later(requester: Requester, request: wire.Resolve) -> object:
    # The last field has the rows, which are already encoded. ``Raw`` inserts them as they are.
    *other_fields, rows = await requester.reads_across_sites.resolve(request)
    return *other_fields, list(map(msgspec.Raw, rows))


def list_services(requester: Requester, frame_id: int, body: bytes) -> None:
    """Respond with a summary of every service. The body may contain a revision to wait for."""
    min_revision = wire.decode_number(body) if body else 0
    reads = requester.reads
    is_large = reads.catalog.services.instance_count > _LISTED_AT_ONCE
    if is_large or min_revision > reads.revision:
        requester.respond_later(
            frame_id, wire.SERVICES, lambda: requester.reads.list_from(min_revision)
        )
    else:
        requester.connection.send(wire.SERVICES, frame_id, wire.encode(reads.services()))


def list_checks(requester: Requester, frame_id: int, body: bytes) -> None:
    service = validate_service(wire.decode_text(body))
    requester.require(wire.CHECKS, "list the checks of", service)
    requester.respond_later(frame_id, wire.CHECKED, lambda: _checked_of(requester.reads, service))


def diagnose(requester: Requester, frame_id: int, body: bytes) -> None:
    request = within_limits(wire.decode_inspect(body))
    features = requester.features
    requester.respond_later(
        frame_id, wire.PIECE, lambda: _inspect(request, features, requester.reads)
    )


def readiness(requester: Requester, frame_id: int, body: bytes) -> None:
    """Tell the client whether an instance is healthy and its version is accepted."""
    request = within_limits(decode_ready(body))
    requester.respond_later(frame_id, wire.PIECE, lambda: readiness_of(requester.node, request))


async def _inspect(request: wire.Inspect, features: Features, reads: ReadView) -> bytes:
    """Return the JSON document that an INSPECT request selects."""
    if request.service:
        request = replace(request, service=validate_service(request.service))
    return msgspec.json.encode(await _document_of(request, features, reads))


async def _document_of(request: wire.Inspect, features: Features, reads: ReadView) -> object:
    diagnostics = features.diagnostics
    match request.what:
        case "history":
            return await diagnostics.history(request)
        case "services":
            return await reads.at_site(request.site).list_from()
        case "keys":
            return await _texts_under(request.prefix, features, reads)
        case "key_list":
            return await list_keys(request.prefix, features.keys, reads)
        case "overrides":
            return await features.overrides.listed(request.service)
        case "splits":
            await reads.make_fresh(wire.Resolve("", min_revision=request.min_revision))
            return await features.routing.listed(request.service)
        case "rollouts":
            return await features.rollouts.listed()
        case "traffic" if not request.service:
            return await diagnostics.traffic()
        case "traffic":
            return await diagnostics.service_traffic(validate_service(request.service))
        case "calls":
            return await diagnostics.recent_calls(validate_service(request.service))
        case "routes":
            return await diagnostics.routes()
        case "whoami":
            return _whoami(features.registry.node)
        case "bundle":
            return await node_bundle(features.registry, features.config)
        case "notify_test":
            require_request(wire.BACKUP, "send a test notification")  # Only admins may.
            return await features.reports.test_notifications()
        case "programs":
            return await features.applications.programs(request.service)
        case "applications":
            return await features.applications.listed()
        case "search":
            node = features.registry.node
            limit = max(request.limit, 0)
            return await search(
                node, diagnostics.services, request.text, request.namespace, limit=limit
            )
        case "states":
            return await diagnostics.states()
        case "service":
            await reads.make_fresh(wire.Resolve("", min_revision=request.min_revision))
            return await diagnostics.details(validate_service(request.service))


def _whoami(node: Node) -> Whoami:
    """Describe the identity and the token of the current client."""
    principal = PRINCIPAL.get()
    if principal is None:
        return Whoami("", Grants(), node.catalog.mode)

    identity = principal.identity
    mode = node.catalog.mode
    holder = ""
    for credential in identity.credentials:
        if credential.sha256 == principal.sha256:
            holder = credential.holder
            break

    return Whoami(
        identity=identity.name,
        grants=identity.grants,
        mode=mode,
        token_left_ms=left_ms(node, principal.until_ms),
        holder=holder,
    )


async def _texts_under(prefix: str, features: Features, reads: ReadView) -> dict[str, str]:
    """Return the readable keys under a prefix, with their values decoded as text."""
    texts = dict[str, str]()
    size = 0
    async for chunk in cooperatively(reads.catalog.keys.chunks_under(prefix)):
        for pair in chunk:
            size += len(pair.key) + len(pair.value)
            if size > _INSPECTED_BYTES_MAX:
                raise Rejected(
                    f"The keys under this prefix exceed {_INSPECTED_BYTES_MAX} bytes. Read "
                    "them through the Consul API, which the nodes serve with --with consul."
                )
            texts[pair.key] = pair.value.decode(errors="replace")

    features.keys.note_prefix_read(prefix)
    return texts


async def _checked_of(reads: ReadView, service: str) -> provider_wire.Checked:
    """Return the health checks of a service's instances and their nodes, worst status first."""
    catalog = reads.catalog
    revision = reads.revision
    checks = catalog.checks
    states = list[CheckState]()

    node_by_id = {
        record.instance.id: record.instance.node
        async for record in cooperatively(catalog.records(service))
    }

    instance_ids = await sorted_cooperatively(node_by_id)
    async for instance_id in cooperatively(instance_ids):
        states += checks.own((service, instance_id))

    nodes = await sorted_cooperatively(set(node_by_id.values()) - {""})
    async for node in cooperatively(nodes):
        states += checks.of_node(node)

    states.sort(key=lambda state: -SEVERITIES[state.status])
    return provider_wire.Checked(revision, states[: wire.CHECKS_PER_RESPONSE_MAX], len(states))
