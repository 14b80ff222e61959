"""Log in with a JWT, as Nomad does for each workload identity.

The name of the auth method is ignored, because the JWT's claims select the trust rule.
"""

from contextlib import suppress
from typing import Final

import msgspec

from waypost._compat.consul.bodies import decode
from waypost._compat.consul.call import JSON, Call, encode_json
from waypost._compat.consul.unsupported import why_absent
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.api.http_server.tokens import sent_token
from waypost._server.api.http_server.validation import read_body
from waypost._server.features.access.workload_logins import current_workload
from waypost._server.features.container import Features
from waypost.errors import WaypostError, repr_without

# The maximum size of a login request. It is small because the client is unauthenticated.
_BODY_BYTES_MAX: Final = 8 << 10


class _Login(msgspec.Struct):
    bearertoken: str = ""

    __repr__ = repr_without("bearertoken")


def jwt_in(body: bytes) -> str:
    """Return the JWT in the body of a login, or "" if the body is invalid."""
    if len(body) > _BODY_BYTES_MAX:
        return ""
    with suppress(WaypostError):
        return decode(body, _Login).bearertoken
    return ""


async def log_in(call: Call) -> BufferedResponse:
    """Handle a login whose request has a valid token, or needs none.

    A login that fails authentication never reaches this handler. ``ConsulApi.public_response``
    serves it with the same ``login_response``.
    """
    return await login_response(call.features, call.request)


async def login_response(features: Features, request: Request) -> BufferedResponse:
    """Exchange the JWT in a request for a token.

    Each login asks for a token of its own, so that a logout can end it. If the identity has reached
    a limit, such as the number of its tokens, the login gets a token that is shared with others.
    """
    if features.logins.mode == "open":
        raise why_absent("acl/login")

    text = decode(await read_body(request, _BODY_BYTES_MAX), _Login).bearertoken
    issued = await features.workload_logins.log_in(text, request.client.info, is_shared=False)
    return _token_response(issued.identity, issued.token)


async def log_out(call: Call) -> BufferedResponse:
    """End the request's token. Respond with ``false`` if it is shared, and therefore stays valid.

    After an error, Nomad would skip the rest of an allocation's cleanup.
    """
    if call.features.logins.mode == "open":
        raise why_absent("acl/logout")
    return call.plain(await call.features.workload_logins.log_out())


async def own_token(call: Call) -> BufferedResponse:
    """Describe the request's token, which Nomad does to confirm that a login has replicated."""
    principal = current_workload()
    if principal is None:
        raise why_absent("acl/token/self")
    return _token_response(principal.identity.name, sent_token(call.request.headers))


def _token_response(identity: str, token: str) -> BufferedResponse:
    body = {"AccessorID": identity, "SecretID": token, "Local": True}
    headers = [(b"content-type", JSON), (b"cache-control", b"no-store")]
    return BufferedResponse(200, headers, encode_json(body))
