"""A call on its way to a replica: what is passed on of it and of its answer, and what it is."""

import re
from collections.abc import Callable
from typing import Final
from urllib.parse import quote, urlsplit

import msgspec
from starlette.datastructures import Headers

from waypost.descriptions import AgentProtocol, mcp_url_of
from waypost.doors.agents.listings import AgentReplica, Listing
from waypost.doors.web.door import Header
from waypost.doors.web.tokens import sent_token
from waypost.mcp_messages import READS, SESSION_HEADER, JsonRpc

RELAY_HEADER: Final = "waypost-relay"
"""Marks what is passed on, so that a call cannot go round between doors."""
_A2A_READS: Final = re.compile(
    r"(Get|List)Task(PushNotificationConfig)?s?|GetExtendedAgentCard|SubscribeToTask"
    r"|tasks/(get|list|resubscribe)"
)
_OUR_SECRETS: Final = ("wpt_", "wpn_", "wps_")
_NOT_PASSED: Final = re.compile(
    r"connection|keep-alive|te|trailer|transfer-encoding|upgrade|http2-settings|proxy-.*|expect"
    r"|host|content-length|accept-encoding|origin|cookie|x-consul-.*|forwarded|x-forwarded-.*"
    r"|x-real-ip|.*_.*"
)
"""Some servers read an underscore as a hyphen."""
_PASSED_BACK: Final = frozenset(
    (
        "a2a-extensions", "a2a-version", "allow", "content-encoding", "content-type",
        "mcp-protocol-version", "retry-after", "www-authenticate", "x-a2a-extensions",
        "x-request-id",
    )
)  # fmt: skip
# The console has the same origin, so what a replica answers must never run as a page.
_OF_ALL_ANSWERS: Final = [
    (b"content-security-policy", b"sandbox; default-src 'none'"),
    (b"x-content-type-options", b"nosniff"),
    (b"cache-control", b"no-store"),
    (b"x-accel-buffering", b"no"),
]
IN_URLS: Final = "!$%&'()*+,/:;=?@[]~"


class PassedCall(msgspec.Struct, frozen=True, kw_only=True):
    protocol: AgentProtocol
    listings: Callable[[], list[Listing]]
    """Tells who may answer it now, the preferred first."""
    method: str
    operation: str = ""
    """The end of the path, in A2A's binding to HTTP+JSON."""
    query: bytes = b""
    headers: dict[str, str]
    body: bytes
    message: JsonRpc

    @property
    def session(self) -> str:
        """The id as the client has it: the mark of a replica, a dot, and that replica's own id."""
        return self.headers.get(SESSION_HEADER, "")

    @property
    def is_subscription(self) -> bool:
        """Whether its answer is a stream that has no end, and may be silent for long."""
        return self.protocol == "mcp" and (
            self.method == "GET" or self.message.method == "subscriptions/listen"
        )

    @property
    def is_read(self) -> bool:
        reads = READS if self.protocol == "mcp" else _A2A_READS
        is_by_name = not self.operation and reads.fullmatch(self.message.method) is not None
        return self.method == "GET" or is_by_name or self.is_subscription

    def only_for(self, listing: Listing) -> "PassedCall":
        """The same call, which no other version may answer."""
        return msgspec.structs.replace(
            self, listings=lambda: [each for each in self.listings() if each is listing]
        )

    def target_at(self, replica: AgentReplica) -> str | None:
        """The path and the query for a replica; None if it has no interface for this call."""
        if self.protocol == "mcp":
            # The query is that of the description, because one of the check may hold a token.
            url = mcp_url_of(replica.record.instance, replica.described)
            path = urlsplit(replica.check.target).path
        else:
            binding = "HTTP+JSON" if self.operation else "JSONRPC"
            version = self.headers.get("a2a-version") or "0.3"
            fit = [one for one in replica.described.interfaces if one.protocol_binding == binding]
            if not fit:
                return None
            best = max(fit, key=lambda one: one.protocol_version.startswith(version))
            url = urlsplit(best.url)
            path = url.path
        if self.operation:
            path = f"{path.rstrip('/')}/{quote(self.operation, '/:')}"
        query = "&".join(quote(each, IN_URLS) for each in (url.query.encode(), self.query) if each)
        return f"/{quote(path.removeprefix('/'), IN_URLS)}{query and '?'}{query}"

    def headers_for(self, replica: AgentReplica) -> dict[str, str]:
        """With the ``Host`` that its check has: the SDKs' servers refuse any other."""
        given = {name.lower(): value for name, value in replica.check.headers.items()}
        own = quote(urlsplit(replica.check.target).netloc.rpartition("@")[2], IN_URLS)
        headers = self.headers | {"host": given.get("host", own).strip()}
        if self.session:
            headers[SESSION_HEADER] = self.session.partition(".")[2].strip()
        return headers


def passed_on(headers: Headers, client: str, *, has_our_token: bool) -> dict[str, str]:
    """The headers of a request for a replica, which never learns a token of the registry."""
    of_this_hop = {name.strip() for name in headers.get("connection", "").lower().split(",")}
    passed = {
        name: value
        for name, value in headers.items()
        if name not in of_this_hop and (name.startswith("mcp-") or not _NOT_PASSED.fullmatch(name))
    }
    if has_our_token or sent_token(passed).startswith(_OUR_SECRETS):
        passed.pop("authorization", None)
    if "x-forwarded-authorization" in headers:
        passed["authorization"] = headers["x-forwarded-authorization"]
    return passed | {"x-forwarded-for": client, RELAY_HEADER: "1"}


def passed_back(headers: dict[str, str], replica: AgentReplica) -> list[Header]:
    """The headers of a replica's answer for the client."""
    passed = {name: value for name, value in headers.items() if name in _PASSED_BACK}
    if SESSION_HEADER in headers:
        passed[SESSION_HEADER] = f"{replica.mark}.{headers[SESSION_HEADER]}"
    return [(k.encode(), v.encode("latin-1")) for k, v in passed.items()] + _OF_ALL_ANSWERS
