"""Post JSON to a URL that a client has chosen, with the client and the rules of health checks.

A webhook's URL is often its only credential, and the response may come from an internal server. The
texts that this module returns therefore contain neither, except for the status code, which a health
check reveals too. Redirects are not followed, because they would send the body to another server.
"""

from typing import Final

from waypost._base.protocol.check_validation import validate_check
from waypost._base.protocol.health_checks import Check
from waypost._client.probes.dialing import NotDialled
from waypost._client.probes.probe import Probes, endpoint_of
from waypost._client.probes.probe_result import ProbeResult
from waypost._server.transport.dialer import Dialer
from waypost.errors import Invalid, Unavailable
from waypost.model._limits import TARGET_CHARS_MAX

# How long a webhook may take. It is the default of a health check, and allows a slow query.
TIMEOUT_S: Final = 10

_HEADERS: Final = {"content-type": "application/json", "user-agent": "Waypost webhook"}


class Webhooks:
    """Sends requests to webhooks.

    The argument ``origin`` limits the addresses to which a node may connect for a webhook, as
    ``Check.registered_from`` does for a check.
    """

    def __init__(self, probes: Probes, dialer: Dialer) -> None:
        self._probes = probes
        self._dialer = dialer
        self.origin_of = dialer.policy.registered_from

    async def validate(self, url: str, origin: str, field: str) -> None:
        """Check that this node could connect to a URL, without connecting.

        Raises:
            Invalid: The URL is malformed, or its host is unknown or blocked.
            Unavailable: The node has too many pending lookups.
        """
        try:
            check = _request(url, origin, "")
            validate_check(check)
            host = endpoint_of(check).host
        except Invalid, ValueError:
            raise Invalid(
                f"The value of {field} is not a valid URL. Use at most {TARGET_CHARS_MAX} "
                "characters that start with http:// or https://.",
                field=field,
            ) from None

        try:
            await self._dialer.load_names(host, origin)
            await self._dialer.allowed_addresses(host, origin)
        except NotDialled as error:
            if error.is_busy:
                raise Unavailable(
                    f"This node has too many pending lookups to check {field}. Try again."
                ) from None
            raise Invalid(
                f"This node may not connect to the host in {field}. Use an address that health "
                "checks may reach, or add its network to --check-allow on every node.",
                field=field,
            ) from None
        except OSError, ValueError:
            raise Invalid(
                f"This node cannot resolve the host in {field}. Check the spelling, and the node's "
                "name server.",
                field=field,
            ) from None

    async def post(self, url: str, origin: str, body: bytes) -> str:
        """Send one request. Return "" for a 2xx response, or else a sentence about the failure."""
        return describe_failure(await post_json(self._probes, url, origin, body))


async def post_json(probes: Probes, url: str, origin: str, body: bytes) -> ProbeResult:
    return await probes.probe(_request(url, origin, body.decode()))


def _request(url: str, origin: str, body: str) -> Check:
    return Check(
        "webhook",
        kind="http",
        target=url,
        timeout_ms=TIMEOUT_S * 1000,
        method="POST",
        headers=_HEADERS,
        body=body,
        follow_redirects=False,
        registered_from=origin,
    )


def describe_failure(result: ProbeResult) -> str:
    """Return "" for a 2xx response, or else a sentence about the failure."""
    if result.status == "passing":
        return ""
    if 300 <= result.http_status < 400:
        return f"The webhook responded with {result.http_status}, but redirects are not followed."
    if result.http_status:
        return f"The webhook responded with {result.http_status}."
    if result.is_forbidden:
        return "The node may not connect to the webhook's address. See --check-allow."
    if result.is_busy:
        return "The node has too many connections or lookups to call the webhook."
    if result.is_slow:
        return f"The webhook did not respond within {TIMEOUT_S} s."
    if result.is_refused:
        return "The webhook refused the connection."
    if result.is_unreachable:
        return "The connection to the webhook failed. Check its host name and its certificate."
    return "The webhook sent no valid HTTP response."
