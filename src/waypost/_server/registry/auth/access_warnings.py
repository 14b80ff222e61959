"""Warn about insecure access to a node.

The warnings cover the clients that enforcement would lock out, the tokens that were sent in
plaintext or expire soon, and an unfinished rotation of the fingerprint.
"""

import logging
from collections.abc import Iterator
from typing import NamedTuple

from waypost._base.protocol.access.credentials import WARN_OF_END_MS
from waypost._base.protocol.access.trust_rules import rule_name_of
from waypost._base.protocol.durations import format_time_left
from waypost._base.protocol.problems import NodeProblem
from waypost._server.registry.auth.principals import Principal
from waypost._server.registry.auth.seen_clients import SeenClients, first_lines
from waypost._server.registry.auth.token_expiry import left_ms, tokens_left_ms
from waypost._server.registry.node import Node
from waypost.errors import Unauthenticated

log = logging.getLogger("waypost.server")


class _Exposure(NamedTuple):
    """The principal of a token that was sent in plaintext, and the address that sent it."""

    principal: Principal
    address: str


class AccessWarnings:
    """The problems with the credentials of one node's clients."""

    def __init__(self, node: Node, clients: SeenClients) -> None:
        self._node = node
        self._clients = clients
        self._exposed: dict[str, _Exposure] = {}  # The tokens sent in plaintext, by identity.

    def exposed(self, principal: Principal, address: str) -> None:
        """Record that a token was sent in plaintext, and warn until the token is invalid."""
        name = principal.identity.name
        if name not in self._exposed:
            log.warning("%s", _exposure_message(name, address))
            self._forget_invalid_tokens()

        self._exposed[name] = _Exposure(principal, address)

    def problems(self) -> list[NodeProblem]:
        problems = list(self._insecure_access())
        problems += _ending_problems(self._old_fingerprints(), "fingerprint")
        if not self._node.is_cut_off:
            problems += _ending_problems(self._ending_tokens(), "tokens")
        return problems

    def _forget_invalid_tokens(self) -> None:
        for name, exposure in list(self._exposed.items()):
            if not _is_still_valid(exposure.principal):
                del self._exposed[name]

    def _insecure_access(self) -> Iterator[NodeProblem]:
        # In mixed mode, tokens are still optional. These clients would fail once they are required.
        if self._node.catalog.mode == "mixed":
            fix = "Create a connection string with 'waypost allow'."
            for line in first_lines(self._unsecured_clients()):
                text = f"Some clients are not secured: {line}. {fix}"
                yield NodeProblem("InsecureAccess", "warning", text, "unsecured clients")

        for name, exposure in self._exposed.items():
            if _is_still_valid(exposure.principal):
                text = _exposure_message(name, exposure.address)
                yield NodeProblem("InsecureAccess", "warning", text, f"token of {name}")

        if self._node.keys.previous is not None:
            text = (
                "The previous fingerprint is still accepted. Give all clients the new fingerprint "
                "or CA certificate, and then run 'waypost cluster rotate --finish'."
            )
            yield NodeProblem("InsecureAccess", "warning", text, "previous fingerprint")

    def _unsecured_clients(self) -> Iterator[str]:
        """Describe the clients that lack the token or the TLS that enforced mode requires."""

        def is_insecure(_principal: Principal | None, reason: str, _fingerprint: str) -> bool:
            return bool(reason)

        for client in self._clients.select(is_insecure):
            if self._clients.is_unsecured(client):
                yield self._clients.describe(client)

    def _old_fingerprints(self) -> Iterator[str]:
        """Describe the clients that connect with the fingerprint of an earlier cluster secret."""
        keys = self._node.keys
        if not keys.was_rotated:
            return

        def is_outdated(_principal: Principal | None, _reason: str, fingerprint: str) -> bool:
            return keys.is_retired(fingerprint)

        # ``describe`` returns a clause such as "pay at 10.0.0.7 connects to node-a over http".
        for client in self._clients.select(is_outdated):
            yield (
                f"The client {self._clients.describe(client)} with an old fingerprint. Give it "
                f"a connection string that ends in #{keys.fingerprint}, and restart it."
            )

    def _ending_tokens(self) -> Iterator[str]:
        """Describe the tokens that expire soon and would lock out a client.

        These are an identity's last token, and a replaced token that a client still uses.
        """
        for name, ms in tokens_left_ms(self._node).items():
            if ms < WARN_OF_END_MS:
                yield (
                    f"The token of {name!r} expires in {format_time_left(ms)}. Run 'waypost "
                    f"rotate {name}' if it is still needed."
                )

        replaced = self._ending_replaced_tokens()
        if not replaced:
            return

        def uses_replaced(principal: Principal | None, _reason: str, _fingerprint: str) -> bool:
            return principal is not None and principal.sha256 in replaced

        for client in self._clients.select(uses_replaced):
            yield (
                f"The client {self._clients.describe(client)} with a token that expires in "
                f"{format_time_left(replaced[client.token_hash])}. Give it the new token of "
                f"{client.identity!r}."
            )

    def _ending_replaced_tokens(self) -> dict[bytes, int]:
        """Return the milliseconds left for each replaced token that expires soon, by hash."""
        table = self._node.catalog.identities
        if not table.next_end_ms:  # No token has an expiration time.
            return {}

        ending: dict[bytes, int] = {}
        for name, identity in table.by_name.items():
            # A workload that has logged in by a trust rule renews its token itself.
            if len(identity.credentials) <= 1 or rule_name_of(name):
                continue
            # The last credential is the current token, which has replaced the others.
            for token in identity.credentials[:-1]:
                ms = left_ms(self._node, token.until_ms)
                if 0 < ms < WARN_OF_END_MS:
                    ending[token.sha256] = ms
        return ending


def _ending_problems(texts: Iterator[str], about: str) -> list[NodeProblem]:
    return [NodeProblem("CredentialEnding", "warning", text, about) for text in first_lines(texts)]


def _is_still_valid(principal: Principal) -> bool:
    try:
        principal.refresh()
    except Unauthenticated:
        return False
    return True


def _exposure_message(name: str, address: str) -> str:
    fix = f"Replace it with 'waypost rotate {name} --old 0s --anyway'."
    if rule_name_of(name):
        fix = f"End it with 'waypost revoke {name}', and restart the workload."

    sent = f"A token of {name!r} was sent in plaintext by {address}"
    return f"{sent} and may have been intercepted. {fix}"
