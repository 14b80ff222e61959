"""Decide how far an agent trusts the client of an HTTP request or an xDS stream.

The agent has no TLS port, and it can reach services that only its machine may use. The rules are:

- The default token is lent only if the sender is on loopback or in a configured network, and no
  tenant can control the name in the Host header.
- Tokens are accepted only from this machine and from the configured networks.
- A check may connect to any address only if it was registered from this machine. The check of any
  other client may connect only to that client, as on a node (see ``allowed_addresses``).
"""

import re
from collections.abc import Collection, Mapping
from typing import Final

from waypost._base.net.ip import is_loopback, read_address
from waypost._compat.agent.tunnels import NO_TOKEN, USE_DEFAULT_TOKEN
from waypost._server.api.http_server.errors import UnknownHost
from waypost._server.api.http_server.hosts import Hosts
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.tokens import query_token, sent_token
from waypost._server.api.http_server.validation import sender_of
from waypost._server.transport.allowed_addresses import ANYWHERE, Network
from waypost.errors import Denied

_TOKEN: Final = re.compile(r"[!-~]*")

# The routes that would reveal or end the default token, or remove a whole machine.
_NEEDS_OWN_TOKEN: Final = ("/v1/acl/", "/v1/agent/leave", "/v1/agent/force-leave")


class ClientPolicy:
    def __init__(
        self,
        hosts: Hosts,
        *,
        has_default_token: bool,
        default_token_from: Collection[Network],
        tokens_from: Collection[Network],
    ) -> None:
        self._hosts = hosts
        self._has_default_token = has_default_token
        self._default_token_from = default_token_from
        self._tokens_from = (*tokens_from, *default_token_from)

    def token_of(self, http: Request, path: str) -> str:
        """Return the client's token, or else ``USE_DEFAULT_TOKEN`` or ``NO_TOKEN``.

        ``path`` is the request's canonical path.

        Raises:
            Denied: The token is malformed, or it may have crossed a network in plaintext.
            UnknownHost: The request may come from a web page.
        """
        token = query_token(http.query_string) or sent_token(http.headers)
        _validate(token)

        # Reject an unknown name in the Host header even if the request has a token. A web page can
        # invent a token, and an open registry would accept it.
        self._hosts.check(http.headers)

        # A login has its credentials in the bodies of the request and the response.
        if token not in ("", NO_TOKEN) or path == "/v1/acl/login":
            self._require_private_network(http.client.address, http.client.is_exposed)

        if token:
            return token
        if path.startswith(_NEEDS_OWN_TOKEN):
            return NO_TOKEN
        if not self._may_borrow(http.client.address, http.headers):
            return NO_TOKEN

        # The sender may borrow the default token, but only with a Host header that no other program
        # can control: localhost, an IP address or a configured name. With any other name, an agent
        # that has a default token explains why it does not lend it.
        if self._hosts.is_fixed(http.headers):
            return USE_DEFAULT_TOKEN
        if not self._has_default_token:
            return NO_TOKEN
        raise UnknownHost(
            f"The agent does not use its default token for the host {http.headers['host'][:253]!r}"
            ", because another program may control that name. Use localhost or an IP address, or "
            "start the agent with --public-name and this name.",
            field="host",
        )

    def token_of_stream(self, metadata: Mapping[str, str], address: str, is_exposed: bool) -> str:
        """Return the token for an xDS stream, as ``token_of`` does.

        The host name is not checked, because the gRPC library hides it. That is safe, because no
        web page can open such a stream, and a client that calls a tenant's name does not use xDS.
        """
        token = sent_token(metadata)
        _validate(token)
        if token not in ("", NO_TOKEN):
            self._require_private_network(address, is_exposed)

        # A call that Envoy forwards for someone else must not get the default token. By default,
        # this header is the only sign of such a call.
        is_lent = "x-forwarded-proto" not in metadata and self._may_borrow(address, metadata)
        return token or (USE_DEFAULT_TOKEN if is_lent else NO_TOKEN)

    def _may_borrow(self, address: str, headers: Mapping[str, str]) -> bool:
        # A proxy, a browser or a health check may act for a client that is not on this machine.
        sender = sender_of(address, headers)
        return is_loopback(sender) or _is_in(sender, self._default_token_from)

    def _require_private_network(self, address: str, is_exposed: bool) -> None:
        """Raise ``Denied`` for plaintext from another machine, unless its network is trusted."""
        if is_exposed and not _is_in(address, self._tokens_from):
            raise Denied(
                f"This agent accepts no tokens from {address}, because it has no TLS. Replace the "
                "token, and use the agent of your own machine. If the client is a container on "
                "the agent's machine, start the agent with --tokens-from and its network."
            )


def origin_for_checks(http: Request) -> str:
    """Return the origin that limits where the checks in a registration may connect."""
    sender = sender_of(http.client.address, http.headers)
    if not sender:
        return ""  # The request was relayed, for example by a proxy, so its origin is unknown.
    is_on_this_machine = not http.client.is_exposed
    return ANYWHERE if is_on_this_machine else sender


def _validate(token: str) -> None:
    if not _TOKEN.fullmatch(token):
        raise Denied("The token contains spaces or special characters. Copy it again.")


def _is_in(host: str, networks: Collection[Network]) -> bool:
    address = read_address(host)
    return address is not None and any(address in network for network in networks)
