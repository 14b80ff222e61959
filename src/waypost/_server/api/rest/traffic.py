"""The handlers that steer and report traffic: splits, rollouts, overrides and reports."""

from typing import Annotated, Literal, get_args

import msgspec

from waypost._base.protocol.native.commands import OperatorValues, OverrideField
from waypost._base.protocol.reports.attempts import AttemptReport
from waypost._base.protocol.routing.readiness import ReadyRequest
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.routing.rollouts import RolloutRequest, omitted_fields
from waypost._base.protocol.routing.rules import split_of
from waypost._server.api.http_server.app import Response
from waypost._server.api.http_server.validation import read_body
from waypost._server.api.rest.bodies import Done
from waypost._server.api.rest.call import Call
from waypost._server.api.rest.errors import NotReady
from waypost._server.api.rest.field_types import Pairs, Text
from waypost._server.api.rest.handlers import json_response
from waypost._server.features.rollouts.readiness import readiness_of
from waypost.model._limits import WEIGHT_MAX

# Splits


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


# Rollouts


class RolloutBody(RolloutPlan, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The new version, and the steps and limits of its rollout.

    An omitted field has the value of the service's declared plan, if there is one.
    """

    version: Annotated[Text, msgspec.Meta(min_length=1)]
    """The version to roll out."""


class ActionBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An action on the latest rollout."""

    action: Literal["pause", "resume", "abort", "promote"]
    version: Text = ""
    """The version to act on, by default that of the latest rollout.

    Only "promote" accepts another version, even one that has not started. To promote a rejected
    version, name it.
    """


async def list_rollouts(call: Call) -> Response:
    return json_response(await call.features.rollouts.listed())


async def get_rollout(call: Call) -> Response:
    return await _respond(call, RolloutRequest(call.service, "status"))


async def start_rollout(call: Call, body: RolloutBody) -> Response:
    plan = RolloutPlan(**{name: getattr(body, name) for name in RolloutPlan.__struct_fields__})

    # ``body`` has defaults in place of omitted fields, so only the raw JSON shows which were sent.
    sent_fields = msgspec.json.decode(await read_body(call.request), type=dict[str, msgspec.Raw])
    omitted = omitted_fields(sent_fields)
    return await _respond(call, RolloutRequest(call.service, "start", body.version, plan, omitted))


async def control_rollout(call: Call, body: ActionBody) -> Response:
    return await _respond(call, RolloutRequest(call.service, body.action, body.version))


async def get_readiness(call: Call) -> Response:
    request = ReadyRequest(call.service, call.query.one("version"), call.query.one("instance"))
    status = await readiness_of(call.registry.node, request)
    if status.state != "ready":
        raise NotReady(status.why)
    return json_response(status)


async def _respond(call: Call, request: RolloutRequest) -> Response:
    return json_response(await call.features.rollouts.handle(request, call.sender))


# The reports of gateways and of programs in other languages


async def report_attempts(call: Call, body: AttemptReport) -> Response:
    return json_response(await call.features.attempts.accept(body, call.request.namespace))


# Overrides


class WeightBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A new weight for an instance, or null to restore the provider's weight."""

    weight: Annotated[float, msgspec.Meta(ge=0, le=WEIGHT_MAX)] | None


class OverrideBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An operator's values for an instance. A null value leaves the provider's value in effect."""

    weight: Annotated[float, msgspec.Meta(ge=0, le=WEIGHT_MAX)] | None = None
    """The weight to use instead of the provider's."""
    meta: Pairs = {}


async def list_overrides(call: Call) -> Response:
    service = call.query.one("service")
    if service:
        service = call.service_of(service)
    return json_response(await call.features.overrides.listed(service))


async def put_override(call: Call, body: OverrideBody) -> Response:
    values = OperatorValues(body.weight, meta=body.meta)
    return await _override(call, values, reset=("weight", "meta"))


async def drop_override(call: Call) -> Response:
    all_fields = get_args(OverrideField)
    return await _override(call, OperatorValues(), reset=all_fields)


async def set_weight(call: Call, body: WeightBody) -> Response:
    # Clear the old weight first, so that a body without a weight restores the provider's.
    return await _override(call, OperatorValues(body.weight), reset=("weight",))


async def undo_drain(call: Call) -> Response:
    """Return an instance to service after an operator's drain."""
    return await _override(call, OperatorValues(), reset=("enabled",))


async def _override(
    call: Call, values: OperatorValues, *, reset: tuple[OverrideField, ...]
) -> Response:
    """Clear the ``reset`` fields of an instance's override, and then set the given ``values``."""
    revision = await call.features.overrides.change(call.service, call.id, values, reset)
    return json_response(Done(revision))
