"""Handlers for ``/v1/event``, which fires user events and lists the recent ones.

Consul spreads events by gossip, and each agent retains those that reach it and match its filters.
In Waypost, an event is a log entry, so every server has the same recent events in the same order.
Filters are stored and returned, but not applied.

Source: Consul's documentation of events, and ``agent/event_endpoint`` in Consul 1.16.
"""

import uuid

import msgspec

from waypost._base.protocol.access.key_names import short_key
from waypost._base.protocol.native.commands import FireEvent
from waypost._compat.consul.call import Call, encode_array
from waypost._compat.consul.topics import EventsTopic
from waypost._server.api.http_server.app import Response
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.catalog.tables.events import UserEvent


class EventView(msgspec.Struct, rename="pascal", frozen=True):
    id: str = msgspec.field(name="ID")
    name: str
    payload: bytes | None
    node_filter: str
    service_filter: str
    tag_filter: str
    version: int
    l_time: int = msgspec.field(name="LTime")


async def fire(call: Call) -> BufferedResponse:
    call.check_datacenter()
    call.require_rest("name")

    query = call.query
    event = FireEvent(
        str(uuid.uuid4()),
        call.full_key(call.rest),
        await call.content(),
        query.one("node"),
        query.one("service"),
        query.one("tag"),
    )

    await call.wait_until_applied(await call.features.keys.fire(event))
    return call.plain(_view(event, number=0))


async def listing(call: Call) -> Response:
    topic = EventsTopic(call.reads, call.full_key(call.query.one("name")))
    index = await call.read(topic)
    events = list(filter(topic.matches, call.reads.catalog.events.latest))
    return await call.reply_shared(
        index, lambda: encode_array(_view(event, event.number) for event in events)
    )


def _view(event: UserEvent | FireEvent, number: int) -> EventView:
    return EventView(
        id=event.id,
        name=short_key(event.name),
        payload=event.payload or None,
        node_filter=event.node,
        service_filter=event.service,
        tag_filter=event.tag,
        version=1,
        l_time=number,
    )
