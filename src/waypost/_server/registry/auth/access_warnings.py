"""Warn about insecure access to a node.

The warnings cover the clients that enforcement would lock out, the tokens that were sent in
plaintext or expire soon, and an unfinished rotation of the fingerprint.
"""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from waypost._protocol.credentials import WARN_OF_END_MS
from waypost._protocol.identities import ANYONE, LOCAL
from waypost._protocol.ip import is_loopback
from waypost._protocol.problems import NodeProblem
from waypost._protocol.trust_rules import rule_name_of
from waypost._server.registry.auth.principals import Principal
from waypost._server.registry.auth.token_expiry import tokens_left_ms
from waypost._server.registry.node import Node
from waypost.errors import Unauthenticated

log = logging.getLogger("waypost.server")

RECENT_S: Final = 70
"""How long an insecure client is still reported after its last request.

Polling clients disconnect between requests, so the value must exceed the longest polling interval.
Prometheus has the longest interval, at one minute.
"""
_RECENT_MAX: Final = 4_096
"""The maximum number of recent insecure clients to track.

The limit prevents a network scan from exhausting memory.
"""
_SHOWN_MAX: Final = 20
"""The maximum number of items in a list of warnings. The limit keeps the status output readable."""


class Client(Protocol):
    """The attributes of ``ClientInfo`` that the warnings show."""

    address: str
    protocol: str
    insecure_reason: str
    principal: Principal | None
    transport: asyncio.BaseTransport | None


class AccessWarnings:
    """The insecure clients and the exposed tokens that one node has seen."""

    def __init__(self, node: Node, present: Iterable[Client], clock: Callable[[], int]) -> None:
        """``present`` is a live collection of the connected clients."""
        self._node = node
        self._present = present
        self._clock = clock
        self._recent: dict[tuple[str, str, str], int] = {}
        self._exposed: dict[str, tuple[Principal, str]] = {}

    def remember(self, client_info: Client) -> None:
        """Record an insecure client, so that the status lists it even while it is disconnected."""
        key = client_info.address, client_info.protocol, client_info.insecure_reason
        self._recent.pop(key, None)
        self._recent[key] = self._clock()
        if len(self._recent) > _RECENT_MAX:
            del self._recent[next(iter(self._recent))]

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

    def unsecured(self, insecure_reason: str = "") -> list[str]:
        """Describe the clients that lack a token or TLS, optionally filtered by reason."""
        counts = Counter(
            (v.address, v.protocol, v.insecure_reason) for v in self._present if v.insecure_reason
        )
        since_ns = self._clock() - RECENT_S * 1_000_000_000
        recent = {key for key, at_ns in self._recent.items() if at_ns > since_ns}
        return _first(
            [
                f"{key[0]} connects to {self._node.name} over {key[1]} {key[2]} "
                + (f"({counts[key]} connected)" if key in counts else f"(in the last {RECENT_S} s)")
                for key in sorted(recent | set(counts))
                if insecure_reason in ("", key[2]) and not self._is_let_in(*key)
            ]
        )

    def _is_let_in(self, address: str, _: str, insecure_reason: str) -> bool:
        """Return True if the client is on this machine and local clients need no token."""
        names = self._node.catalog.identities.by_name
        return insecure_reason == "without a token" and is_loopback(address) and LOCAL in names

    def problems(self) -> list[NodeProblem]:
        """Return warnings about insecure clients, leaked or expiring tokens, and rotations."""
        node = self._node
        insecure: list[tuple[str, str]] = []
        if node.catalog.mode == "mixed":
            fix = "Create a connection string with 'waypost allow'."
            insecure += [
                (f"Some clients are not secured: {each}. {fix}", "unsecured clients")
                for each in self.unsecured()
            ]
        for name, (principal, address) in self._exposed.items():
            with contextlib.suppress(Unauthenticated):
                principal.refresh()
                insecure.append((_exposure(name, address), f"token of {name}"))
        if node.keys.previous is not None:
            insecure.append((self._rotation(), "previous fingerprint"))
        ending = [
            f"The token of {name!r} expires in {left_ms / 3_600_000:.0f} h. Run 'waypost "
            f"rotate {name}' if it is still needed."
            for name, left_ms in tokens_left_ms(node).items()
            if left_ms < WARN_OF_END_MS and not node.is_cut_off
        ]
        return [
            *(NodeProblem("InsecureAccess", "warning", *each) for each in insecure),
            *(
                NodeProblem("CredentialEnding", "warning", text, "tokens")
                for text in _first(ending)
            ),
        ]

    def _rotation(self) -> str:
        outdated = {
            f"{each.principal.identity.name if each.principal else ANYONE} at {each.address}"
            for each in self._present
            if each.transport is not None and self._node.keys.is_outdated(each.transport)
        }
        who = ", ".join(_first(sorted(outdated))) or "no native client of this node"
        return (
            f"The previous fingerprint is still accepted and is used by {who}. When all clients "
            f"use #{self._node.keys.fingerprint}, run 'waypost cluster rotate --finish'."
        )


def _first(lines: list[str]) -> list[str]:
    more = len(lines) - _SHOWN_MAX
    return lines if more <= 0 else [*lines[:_SHOWN_MAX], f"and {more} more"]


def _exposure(name: str, address: str) -> str:
    fix = f"Replace it with 'waypost rotate {name} --old 0s'."
    if rule_name_of(name):
        fix = f"End it with 'waypost revoke {name}', and restart the workload."
    sent = f"A token of {name!r} was sent in plaintext by {address}"
    return f"{sent} and may have been intercepted. {fix}"
