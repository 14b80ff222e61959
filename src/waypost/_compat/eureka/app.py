"""Routes and handlers for Eureka's REST operations.

Clients append ``apps/…`` to a configured base URL, so every route is served under both ``/eureka``
and ``/eureka/v2``, with or without a trailing slash. Clients depend on Eureka's exact responses: a
registration returns 204 with no body, a heartbeat returns 404 if the client must register again,
and the response is XML unless the client accepts JSON.

A client's ``lastDirtyTimestamp`` ("dirty" below) is the time at which its instance last changed.

``PUT …/status`` sets an override, and ``DELETE …/status`` removes it. An override is stored with
the instance's health, so that it ends with the registration, as in Eureka. It has one of two forms:

- An operator's OUT_OF_SERVICE or DOWN is a drain with the cause of maintenance, which the other
  APIs can end too. Registering again does not end a drain.
- Any other override has a cause of its own (see ``statuses``). A registration replaces the health,
  so it must copy the override with ``override_to_keep``.

Source: "Eureka REST operations" in the Netflix/eureka wiki, and ``com.netflix.eureka.resources``.
"""

import re
from functools import partial
from typing import Final
from urllib.parse import quote, unquote

import msgspec

from waypost._base.protocol.native.commands import Deregister, OperatorValues, Register, SetHealth
from waypost._base.protocol.native.wire import Resolve
from waypost._base.protocol.overrides import is_maintenance, maintenance_why
from waypost._compat.eureka.application_view import full_address, with_addresses
from waypost._compat.eureka.bodies import InstanceInfo, Status, read_status
from waypost._compat.eureka.catalog_view import NO_REGIONS, CatalogView, Listing, ViewSelector
from waypost._compat.eureka.encoding import (
    Form,
    compress,
    is_worth_compressing,
    read_posted_instance,
)
from waypost._compat.eureka.grant_changes import GrantChanges
from waypost._compat.eureka.instances import dirty_ms_of, instance_of, own_meta, ttl_ms_of
from waypost._compat.eureka.names import id_of, service_of
from waypost._compat.eureka.statuses import health_of, health_with_override, override_of
from waypost._server.api.http_server.app import ChunkedResponse, Handler, HttpApi, Response
from waypost._server.api.http_server.errors import NotSupported, UnknownRoute
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.api.http_server.router import Route, Router, with_heads
from waypost._server.api.http_server.validation import query_pairs, sender_of
from waypost._server.features.container import Features
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    effective_identity,
    note_listing,
    require,
)
from waypost._server.registry.namespaces import full_name
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.locks import KeyLocks
from waypost.errors import Invalid, UnknownInstance, UnknownService, UnknownSession
from waypost.model import Instance, InstanceKey, Record, ServiceName

# A lookup that makes `make_fresh` wait until this node has applied all committed writes.
LINEARIZABLE_READ: Final = Resolve("", consistency="linearizable")

# The value with which Eureka says that an instance has no override.
_NO_OVERRIDE: Final = "UNKNOWN"

_MILLIS = re.compile(r"[0-9]{1,18}")

# The `Record.cause` of an instance that has itself reported the status OUT_OF_SERVICE.
_CAUSE_SELF_DISABLED: Final = "eureka_disabled"

# The `Record.cause` for the status UNKNOWN, which the removal of an override leaves behind.
_CAUSE_STATUS_UNKNOWN: Final = "eureka_unknown"

_MEDIA: Final[dict[Form, bytes]] = {"json": b"application/json", "xml": b"application/xml"}
_GZIPPED: Final = (b"content-encoding", b"gzip")

# The pattern of each path parameter, which also matches an empty segment.
_MAY_BE_EMPTY: Final[dict[str, str]] = dict.fromkeys(("app", "instance", "address"), "[^/]*+")


async def set_override(
    features: Features, reads: ReadView, key: InstanceKey, status: Status, *, is_from_library: bool
) -> None:
    """Override an instance's status, until the override is removed or the registration ends."""
    require(SetHealth(*key, "passing"))  # This only checks the permission.
    await reads.make_fresh(LINEARIZABLE_READ)

    maintenance = features.overrides
    disables = status in ("OUT_OF_SERVICE", "DOWN")
    if disables and maintenance.is_from_operator(key, looks_like_provider=is_from_library):
        await features.registry.set_health(
            *key,
            "draining",
            maintenance_why(f"Eureka status {status}"),
            cause="maintenance_down" if status == "DOWN" else "maintenance",
        )
        return

    # As in Eureka, the request sets both the instance's status and its override.
    health, why, cause = health_with_override(status=status, override=status)
    await features.registry.set_health(*key, health, why, cause=cause)
    if not disables:
        await maintenance.end_maintenance(key)


async def remove_override(
    features: Features, reads: ReadView, key: InstanceKey, new_status: Status
) -> None:
    """Remove an instance's override, if it has one, and give the instance ``new_status``."""
    health, why, cause = health_of(new_status)
    require(SetHealth(*key, health, why))
    await reads.make_fresh(LINEARIZABLE_READ)
    record = reads.record(*key)

    # The new status is usually UNKNOWN, which makes a Eureka client register again and report its
    # real status. An instance without a ``lastDirtyTimestamp`` may have no such client and would
    # stay UNKNOWN, so the end of the maintenance decides its health.
    has_no_client = is_maintenance(record.cause) and not dirty_ms_of(record)
    if override_of(record) != _NO_OVERRIDE and not has_no_client:
        await features.registry.set_health(*key, health, why, cause=cause)
    await features.overrides.end_maintenance(key)


def override_to_keep(existing: Record | None, info: InstanceInfo) -> Status:
    """Return the override for a registration: the current one, or else the one in the request."""
    requested = info.overridden
    # Maintenance is not copied, because the catalog retains it itself, and a copy in the
    # registration would remain after the maintenance has ended.
    if existing is None or is_maintenance(existing.cause):
        return requested
    current = override_of(existing)
    return requested if current == _NO_OVERRIDE else current


class EurekaApi(HttpApi[Route[Handler]]):
    name = "eureka"

    def __init__(
        self, features: Features, reads: ReadView, views: ViewSelector | None = None
    ) -> None:
        instance = "apps/{app}/{instance}"
        routes: list[Route[Handler]] = [
            Route("GET", "apps", partial(self._applications_response, "all")),
            Route("GET", "apps/delta", partial(self._applications_response, "delta")),
            Route("GET", "apps/{app}", self._application),
            Route("POST", "apps/{app}", self._register),
            Route("GET", instance, self._instance),
            Route("PUT", instance, self._heartbeat),
            Route("DELETE", instance, self._cancel),
            Route("PUT", f"{instance}/status", self._set_override),
            Route("DELETE", f"{instance}/status", self._remove_override),
            Route("PUT", f"{instance}/metadata", self._merge_metadata),
            Route("GET", "instances/{instance}", self._instance_in_any_service),
            Route("GET", "vips/{address}", partial(self._with_address, "vipAddress")),
            Route("GET", "svips/{address}", partial(self._with_address, "secureVipAddress")),
        ]

        super().__init__(Router(with_heads(routes), _MAY_BE_EMPTY), reads)
        self.features = features
        self.registry = features.registry
        self._views = ViewSelector(self.reads) if views is None else views
        # A lock for each instance whose registration is in progress on this node.
        self._registering = KeyLocks()
        self._grant_changes = GrantChanges()

    def filtered_for(self, reads: ReadView) -> EurekaApi:
        filtered = EurekaApi(self.features, reads, ViewSelector(reads, unfiltered=self._views))
        filtered._registering = self._registering
        filtered._grant_changes = self._grant_changes
        return filtered

    def path_of(self, request: Request) -> str:
        """Return the path relative to ``/eureka`` or ``/eureka/v2``, without a trailing slash.

        The path stays percent-encoded, in a normalized form, because an instance id may contain a
        slash.
        """
        raw_path = request.head.raw_path.decode("ascii")
        segments = [quote(unquote(part), safe="") for part in raw_path.split("/")[2:]]
        if segments[:1] == ["v2"]:
            del segments[0]
        if segments and not segments[-1]:
            del segments[-1]
        return "/".join(segments)

    async def call(
        self, route: Route[Handler], request: Request, parameters: dict[str, str]
    ) -> Response:
        decoded = {name: unquote(value) for name, value in parameters.items()}
        return await super().call(route, request, decoded)

    def unknown_route(self, path: str) -> UnknownRoute | NotSupported:
        first = path.partition("/")[0]
        if first in ("asg", "status", "lastn", "serverinfo"):
            return NotSupported(
                f"Waypost does not support the Eureka resource {first!r}. See "
                "docs/compat/eureka.md for the supported features."
            )
        if first == "peerreplication":
            return NotSupported(
                "Waypost does not support replication with Eureka servers. Point the clients at "
                "any of the Waypost nodes, which replicate among themselves."
            )
        return UnknownRoute(
            f"The path {unquote(path)[:200]!r} does not exist. The Eureka API serves apps, "
            "apps/delta, apps/APP, apps/APP/ID, instances/ID, vips/ADDRESS and svips/ADDRESS."
        )

    # Reads

    def _regions(self, request: Request) -> frozenset[str]:
        """Return the sites in the ``regions`` parameter. Unknown ones are ignored, as in Eureka."""
        other_sites = self.reads.site_names[1:]
        if not other_sites:
            return frozenset()
        regions = _query(request).get("regions", "").lower().split(",")
        return frozenset(other_sites).intersection(regions)

    def _view_for(self, request: Request) -> CatalogView:
        return self._views.view(self._regions(request), request.namespace)

    def _local_view(self, request: Request) -> CatalogView:
        return self._views.view(NO_REGIONS, request.namespace)

    async def _applications_response(self, listing: Listing, request: Request) -> Response:
        form = _form(request)
        gzip = _accepts_gzip(request)
        # Reject delta requests if this node has no quorum. Its data may be stale, and the client
        # would apply the stale delta on top of newer data from another node.
        if listing == "delta":
            await self.registry.node.freshness.require_majority()
        note_listing()

        identity = effective_identity(PRINCIPAL.get())
        now_ms = self.registry.node.clock() // 1_000_000
        if self._grant_changes.is_recent(identity, now_ms) and listing == "delta":
            listing = "full-delta"

        view = self._views.most_shared_view(self._regions(request), request.namespace)
        body = await view.encoded(listing, form, gzip=gzip)
        return ChunkedResponse(body, _MEDIA[form], [_GZIPPED] if gzip else [])

    async def _application(self, request: Request, app: str) -> Response:
        body = await self._view_for(request).application(_service_of(request, app), _form(request))
        return await _response_or_404(request, body, f"Application {app!r} has no instances.")

    async def _instance(self, request: Request, app: str, instance: str) -> Response:
        body = self._local_view(request).instance(
            _service_of(request, app), id_of(instance), _form(request)
        )
        return await _response_or_404(
            request, body, f"Application {app!r} has no instance {instance!r}."
        )

    async def _instance_in_any_service(self, request: Request, instance: str) -> Response:
        body = await self._local_view(request).instance_in_any_service(
            id_of(instance), _form(request)
        )
        return await _response_or_404(request, body, f"Instance {instance!r} does not exist.")

    async def _with_address(self, field: str, request: Request, address: str) -> Response:
        return await _response(
            request, await self._view_for(request).with_address(field, address, _form(request))
        )

    # Writes

    async def _register(self, request: Request, app: str) -> Response:
        info = await read_posted_instance(request)
        if info.app != app.upper():
            raise Invalid(
                f"Mismatched appName, expecting {app.upper()!r} but was {info.app!r}", field="app"
            )

        instance = msgspec.structs.replace(instance_of(info), service=_service_of(request, app))
        instance = with_addresses(instance, full_address, request.namespace)
        require(Register(instance))  # The lookup below would advise a grant that does not help.
        # Catch up with the log, so that the registration cannot undo a recent override.
        await self.reads.make_fresh(LINEARIZABLE_READ)

        # The lock does not order registrations at different nodes. If the older one wins there, the
        # client's next heartbeat has a newer timestamp, and makes the client register again.
        sender = sender_of(request.client.address, request.headers)
        store = partial(self._store_unless_older, instance, info, sender)
        await self._registering.run((instance.service, instance.id), store, request.held_back)
        return BufferedResponse.of(status_code=204)

    async def _store_unless_older(
        self, instance: Instance, info: InstanceInfo, sender: str
    ) -> None:
        """Register an instance, unless the catalog has it with a later ``lastDirtyTimestamp``."""
        existing = self.reads.catalog.find(instance.service, instance.id)
        # A timestamp of 0 means that the client sent none.
        is_request_outdated = existing is not None and 0 < info.dirty_ms < dirty_ms_of(existing)
        if is_request_outdated:
            # The request was delayed or retried. As in Eureka, it only renews the newer lease.
            try:
                await self.registry.renew(instance.service, instance.id, sender=sender)
            except UnknownService, UnknownInstance, UnknownSession:
                pass  # The newer registration has ended meanwhile, so store this one after all.
            else:
                return

        override = override_to_keep(existing, info)
        health, why, cause = health_with_override(info.status, override)

        # An instance that has begun a drain by reporting OUT_OF_SERVICE ends it by another status.
        was_self_disabled = existing is not None and existing.cause == _CAUSE_SELF_DISABLED
        await self.registry.register(
            instance,
            ttl_ms=ttl_ms_of(info),
            health=health,
            why=why,
            cause=cause,
            sender=sender,
            ends_drain=was_self_disabled and health != "draining",
        )

    async def _heartbeat(self, request: Request, app: str, instance: str) -> Response:
        try:
            await self._renew_lease(request, app, instance)
        except (UnknownService, UnknownInstance, UnknownSession) as error:
            # Send the 404 without a body. Netflix's client tries to parse any body as an instance,
            # and if parsing fails, the client never registers again.
            return BufferedResponse.of(
                b"", 404, headers=[(b"x-waypost-error", error.code.encode())]
            )
        return BufferedResponse.of()

    async def _renew_lease(self, request: Request, app: str, instance: str) -> None:
        """Renew a lease. Raise ``UnknownInstance`` if the client must register again."""
        service = _service_of(request, app)
        waypost_id = id_of(instance)
        require(SetHealth(service, waypost_id, "passing"))  # This only checks the permission.
        if self.registry.is_connected(service, waypost_id):
            # A native client has taken over this instance id. Report success anyway, because a 404
            # would make the Eureka client register again and replace the native client's instance.
            return

        sender = sender_of(request.client.address, request.headers)
        await self.registry.renew(service, waypost_id, sender=sender)

        record = self.reads.record(service, waypost_id)
        query = _query(request)
        dirty = query.get("lastDirtyTimestamp", "")
        if record.cause == _CAUSE_STATUS_UNKNOWN:
            raise UnknownInstance(
                "The instance's status override was removed. Register it again to report its "
                "status."
            )
        # The stored timestamp is 0 if the registration had none.
        is_record_outdated = _MILLIS.fullmatch(dirty) and 0 < dirty_ms_of(record) < int(dirty)
        # Another API ends an override as "passing", whatever the client has reported meanwhile.
        is_plainly_up = record.health == "passing" and not record.cause
        if is_record_outdated or (is_plainly_up and query.get("status") in ("DOWN", "STARTING")):
            raise UnknownInstance(
                "The instance has changed since it was registered. Register it again."
            )

    async def _cancel(self, request: Request, app: str, instance: str) -> Response:
        service = _service_of(request, app)
        waypost_id = id_of(instance)
        require(Deregister(service, waypost_id))

        if not self.registry.is_connected(service, waypost_id):
            await self.registry.deregister(service, waypost_id)
        return BufferedResponse.of()

    async def _set_override(self, request: Request, app: str, instance: str) -> Response:
        key = _service_of(request, app), id_of(instance)
        query = _query(request)
        status = read_status(query.get("value", ""), "value")
        # A client library adds its timestamp when it changes the status of its own instance.
        is_from_library = "lastDirtyTimestamp" in query
        await set_override(self.features, self.reads, key, status, is_from_library=is_from_library)
        return BufferedResponse.of()

    async def _remove_override(self, request: Request, app: str, instance: str) -> Response:
        key = _service_of(request, app), id_of(instance)
        new_status = read_status(_query(request).get("value", "UNKNOWN"), "value")
        await remove_override(self.features, self.reads, key, new_status)
        return BufferedResponse.of()

    async def _merge_metadata(self, request: Request, app: str, instance: str) -> Response:
        """Change an instance's metadata. The changes are stored as an operator's values."""
        values = OperatorValues(meta=own_meta(_query(request)))
        await self.features.overrides.change(_service_of(request, app), id_of(instance), values)
        return BufferedResponse.of()


def _service_of(request: Request, app: str) -> ServiceName:
    return service_of(full_name(app, request.namespace))


def _query(request: Request) -> dict[str, str]:
    # Unknown parameters are accepted, because Eureka's client libraries send various others.
    return dict(query_pairs(request.query_string))


def _form(request: Request) -> Form:
    return "json" if "json" in request.headers.get("accept", "").lower() else "xml"


def _accepts_gzip(request: Request) -> bool:
    return "gzip" in request.headers.get("accept-encoding", "").lower()


async def _response_or_404(
    request: Request, body: bytes | list[bytes] | None, message_if_missing: str
) -> Response:
    if body is None:
        raise UnknownInstance(message_if_missing)
    return await _response(request, [body] if isinstance(body, bytes) else body)


async def _response(request: Request, body: list[bytes]) -> Response:
    if _accepts_gzip(request) and is_worth_compressing(body):
        return ChunkedResponse(await compress(body), _MEDIA[_form(request)], [_GZIPPED])
    return ChunkedResponse(body, _MEDIA[_form(request)])
