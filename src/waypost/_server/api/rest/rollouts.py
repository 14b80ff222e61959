"""Handlers for the rollout of a service."""

from typing import Annotated, Literal

import msgspec

from waypost._protocol.rollouts import HOLD_MS_DEFAULT, STEPS_DEFAULT, RolloutRequest
from waypost._server.api.http_server.app import Response
from waypost._server.api.rest.call import Call
from waypost._server.api.rest.handlers import json_response
from waypost._server.features.traffic.rollouts.operations import HOLD_MS_MAX


class RolloutBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The new version, its increasing shares in percent, and the duration of each step."""

    version: Annotated[str, msgspec.Meta(min_length=1)]
    """The version to roll out."""
    steps: tuple[float, ...] = STEPS_DEFAULT
    """The share of the new version in each step, in percent."""
    hold_ms: Annotated[int, msgspec.Meta(ge=0, le=HOLD_MS_MAX)] = HOLD_MS_DEFAULT
    """The minimum duration of each step, in milliseconds."""


class ActionBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An action on a rollout that has already started."""

    action: Literal["pause", "resume", "abort"]


async def get_rollout(call: Call) -> Response:
    return await _respond(call, RolloutRequest(call.service, "status"))


async def start_rollout(call: Call, body: RolloutBody) -> Response:
    return await _respond(
        call, RolloutRequest(call.service, "start", body.version, body.steps, body.hold_ms)
    )


async def control_rollout(call: Call, body: ActionBody) -> Response:
    return await _respond(call, RolloutRequest(call.service, body.action))


async def _respond(call: Call, request: RolloutRequest) -> Response:
    return json_response(await call.features.rollouts.handle(request))
