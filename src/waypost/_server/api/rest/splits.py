"""Handlers for the traffic splits of services."""

import msgspec

from waypost._protocol.routing.rules import split_of
from waypost._server.api.http_server.app import Response
from waypost._server.api.rest.bodies import Done
from waypost._server.api.rest.call import Call
from waypost._server.api.rest.handlers import json_response


class SplitBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The percentage of calls for each version. The percentages must add up to 100."""

    shares: dict[str, float]
    """The percentages by version, such as ``{"2.14": 95, "2.15": 5}``."""


async def list_splits(call: Call) -> Response:
    return json_response(await call.features.routing.listed())


async def get_split(call: Call) -> Response:
    return json_response(split_of(call.service, call.features.routing.followed(call.service)))


async def put_split(call: Call, body: SplitBody) -> Response:
    revision = await call.features.routing.set_split(call.service, body.shares)
    return json_response(Done(revision))


async def remove_split(call: Call) -> Response:
    return json_response(Done(await call.features.routing.clear(call.service)))
