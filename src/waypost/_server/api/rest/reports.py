"""The handler for the traffic reports of gateways and of programs in other languages."""

from waypost._protocol.reports.attempts import AttemptReport
from waypost._server.api.http_server.app import Response
from waypost._server.api.rest.call import Call
from waypost._server.api.rest.handlers import json_response


async def report_attempts(call: Call, body: AttemptReport) -> Response:
    return json_response(await call.features.attempts.accept(body, call.request.namespace))
