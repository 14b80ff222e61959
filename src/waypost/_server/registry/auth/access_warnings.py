"""Warn about insecure access to a node.

The warnings cover the clients that enforcement would lock out, the tokens that were sent in
plaintext or expire soon, and an unfinished rotation of the fingerprint.
"""

import contextlib
import logging
from collections.abc import Iterator

from waypost._protocol.access.credentials import WARN_OF_END_MS
from waypost._protocol.access.trust_rules import rule_name_of
from waypost._protocol.durations import format_time_left
from waypost._protocol.problems import NodeProblem
from waypost._server.registry.auth.principals import Principal
from waypost._server.registry.auth.seen_clients import SeenClients, first_lines
from waypost._server.registry.auth.token_expiry import left_ms, tokens_left_ms
from waypost._server.registry.node import Node
from waypost.errors import Unauthenticated

log = logging.getLogger("waypost.server")


class AccessWarnings:
    """The problems with the credentials of one node's clients."""

    def __init__(self, node: Node, clients: SeenClients) -> None:
        self._node = node
        self._clients = clients
        self._exposed: dict[str, tuple[Principal, str]] = {}
        """The principal and address of each token that was sent in plaintext, by identity name."""

    def exposed(self, principal: Principal, address: str) -> None:
        """Record that a token was sent in plaintext.

        The node's status then includes a warning until the token becomes invalid.
        """
        name = principal.identity.name
        if name not in self._exposed:
            log.warning("%s", _exposure(name, address))
            # Forget the exposed tokens that are no longer valid, for which ``refresh`` raises.
            for other, (earlier, _) in list(self._exposed.items()):
                try:
                    earlier.refresh()
                except Unauthenticated:
                    del self._exposed[other]

        self._exposed[name] = principal, address

    def problems(self) -> list[NodeProblem]:
        """Return warnings about insecure clients, leaked or expiring tokens, and rotations."""
        insecure = self._insecure_access()

        ending = [(text, "fingerprint") for text in first_lines(self._old_fingerprints())]
        if not self._node.is_cut_off:
            ending += [(text, "tokens") for text in first_lines(self._ending_tokens())]

        return [
            *(NodeProblem("InsecureAccess", "warning", text, about) for text, about in insecure),
            *(NodeProblem("CredentialEnding", "warning", text, about) for text, about in ending),
        ]

    def _insecure_access(self) -> list[tuple[str, str]]:
        """Return the text and the subject of each warning about insecure access."""
        clients = self._clients
        warnings: list[tuple[str, str]] = []
        if self._node.catalog.mode == "mixed":
            fix = "Create a connection string with 'waypost allow'."
            insecure = clients.select(lambda _principal, reason, _fingerprint: reason)
            unsecured = [client for client in insecure if clients.is_unsecured(client)]
            for line in first_lines(map(clients.describe, unsecured)):
                text = f"Some clients are not secured: {line}. {fix}"
                warnings.append((text, "unsecured clients"))

        for name, (principal, address) in self._exposed.items():
            with contextlib.suppress(Unauthenticated):
                principal.refresh()
                warnings.append((_exposure(name, address), f"token of {name}"))

        if self._node.keys.previous is not None:
            text = (
                "The previous fingerprint is still accepted. Give all clients the new fingerprint "
                "or CA certificate, and then run 'waypost cluster rotate --finish'."
            )
            warnings.append((text, "previous fingerprint"))
        return warnings

    def _old_fingerprints(self) -> Iterator[str]:
        keys = self._node.keys
        if keys.was_rotated:
            outdated = self._clients.select(lambda _principal, _reason, used: keys.was_used(used))
            for client in outdated:
                yield (
                    f"The client {self._clients.describe(client)} with an old fingerprint. Give it "
                    f"a connection string that ends in #{keys.fingerprint}, and restart it."
                )

    def _ending_tokens(self) -> Iterator[str]:
        """Describe the ending tokens that are an identity's last, or that are still in use."""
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
        if not table.next_end_ms:
            return {}

        ending: dict[bytes, int] = {}
        for name, identity in table.by_name.items():
            if len(identity.credentials) <= 1 or rule_name_of(name):
                continue
            # The last credential is the current token, which has replaced the others.
            for token in identity.credentials[:-1]:
                ms = left_ms(self._node, token.until_ms)
                if 0 < ms < WARN_OF_END_MS:
                    ending[token.sha256] = ms
        return ending


def _exposure(name: str, address: str) -> str:
    fix = f"Replace it with 'waypost rotate {name} --old 0s --anyway'."
    if rule_name_of(name):
        fix = f"End it with 'waypost revoke {name}', and restart the workload."

    sent = f"A token of {name!r} was sent in plaintext by {address}"
    return f"{sent} and may have been intercepted. {fix}"
