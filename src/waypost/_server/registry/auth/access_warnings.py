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

    def exposed(self, principal: Principal, address: str) -> None:
        """Record that a token was sent in plaintext.

        The node's status then includes a warning until the token becomes invalid.
        """
        name = principal.identity.name
        if name not in self._exposed:
            log.warning("%s", _exposure(name, address))
            for other, (earlier, _) in list(self._exposed.items()):
                try:
                    earlier.refresh()
                except Unauthenticated:
                    del self._exposed[other]

        self._exposed[name] = principal, address

    def problems(self) -> list[NodeProblem]:
        """Return warnings about insecure clients, leaked or expiring tokens, and rotations."""
        node = self._node
        clients = self._clients
        insecure: list[tuple[str, str]] = []

        if node.catalog.mode == "mixed":
            fix = "Create a connection string with 'waypost allow'."
            unsecured = filter(clients.is_unsecured, clients.select(lambda _, reason, __: reason))
            insecure += [
                (f"Some clients are not secured: {line}. {fix}", "unsecured clients")
                for line in first_lines(map(clients.describe, unsecured))
            ]

        for name, (principal, address) in self._exposed.items():
            with contextlib.suppress(Unauthenticated):
                principal.refresh()
                insecure.append((_exposure(name, address), f"token of {name}"))

        if node.keys.previous is not None:
            text = (
                "The previous fingerprint is still accepted. Give all clients the new fingerprint "
                "or CA certificate, and then run 'waypost cluster rotate --finish'."
            )
            insecure.append((text, "previous fingerprint"))

        ending = [(text, "fingerprint") for text in first_lines(self._old_fingerprints())]
        if not node.is_cut_off:
            ending += [(text, "tokens") for text in first_lines(self._ending_tokens())]

        return [
            *(NodeProblem("InsecureAccess", "warning", *each) for each in insecure),
            *(NodeProblem("CredentialEnding", "warning", *each) for each in ending),
        ]

    def _old_fingerprints(self) -> Iterator[str]:
        keys = self._node.keys
        if keys.was_rotated:
            for client in self._clients.select(lambda _, __, used: keys.was_used(used)):
                yield (
                    f"The client {self._clients.describe(client)} with an old fingerprint. Give it "
                    f"a connection string that ends in #{keys.fingerprint}, and restart it."
                )

    def _ending_tokens(self) -> Iterator[str]:
        """Describe the ending tokens that are an identity's last, or that are still in use."""
        node = self._node
        table = self._node.catalog.identities

        for name, ms in tokens_left_ms(node).items():
            if ms < WARN_OF_END_MS:
                yield (
                    f"The token of {name!r} expires in {format_time_left(ms)}. Run 'waypost "
                    f"rotate {name}' if it is still needed."
                )

        replaced = {
            token.sha256: ms
            for name, identity in (table.by_name.items() if table.next_end_ms else ())
            if len(identity.credentials) > 1 and not rule_name_of(name)
            for token in identity.credentials[:-1]
            if 0 < (ms := left_ms(node, token.until_ms)) < WARN_OF_END_MS
        }

        if replaced:
            for client in self._clients.select(lambda who, _, __: who and who.sha256 in replaced):
                yield (
                    f"The client {self._clients.describe(client)} with a token that expires in "
                    f"{format_time_left(replaced[client.token_hash])}. Give it the new token of "
                    f"{client.identity!r}."
                )


def _exposure(name: str, address: str) -> str:
    fix = f"Replace it with 'waypost rotate {name} --old 0s --anyway'."
    if rule_name_of(name):
        fix = f"End it with 'waypost revoke {name}', and restart the workload."

    sent = f"A token of {name!r} was sent in plaintext by {address}"
    return f"{sent} and may have been intercepted. {fix}"
