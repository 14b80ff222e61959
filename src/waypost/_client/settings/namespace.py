"""The default namespace of a client, which turns the names in a program into full names.

The first of these sources that has a namespace decides: an argument, ``$WAYPOST_NAMESPACE``, the
connection string, and the identity. Only a node knows the identity's namespace. Until the first
connection, the client therefore uses the one that ``remembered_names`` has for the same credential.
Without that, it uses ``UNKNOWN``, so that no cache entry matches. The first connection then
corrects the views and the registrations.

Invariants:

- Nothing is sent to the registry before the namespace is final.
- A final namespace never changes, because a running process must not move to another environment.
"""

import os
from collections.abc import Callable
from typing import Final, Literal

from waypost._client.settings.remembered_names import RememberedNames
from waypost._client.settings.variables import (
    NAMESPACE_VARIABLE,
    NO_NAMESPACE,
)
from waypost._os.safe_logging import SafeLogger
from waypost._protocol.access.connection_string import ConnectionString
from waypost._protocol.native.wire import Welcome
from waypost.model import (
    ServiceName,
    qualified,
    validate_namespace,
    validate_service,
    written_name,
)

log = SafeLogger("waypost.client")

UNKNOWN: Final = "?"
"""The placeholder for a namespace that the client has yet to learn. No real one has this name."""

NamespaceSource = Literal["argument", "variable", "connection string", "identity"]
"""Where a namespace comes from.

Before the first connection, "identity" only means that no argument or variable has chosen one. That
connection changes the source to "connection string" if the string turns out to have a namespace.
"""


def chosen_namespace(argument: str | None = None) -> tuple[str | None, NamespaceSource]:
    """Return the namespace from an argument or the environment, or None if neither has one.

    Raises:
        Invalid: The namespace is malformed.
    """
    if argument is not None:
        return _parse(argument), "argument"
    if text := os.environ.get(NAMESPACE_VARIABLE):
        return _parse(text), "variable"
    return None, "identity"


def _parse(text: str) -> str:
    return "" if text in ("", NO_NAMESPACE) else validate_namespace(text)


def verbatim(service: ServiceName) -> str:
    """Return the name by which every client finds a service, whatever its default namespace."""
    return f"/{service}"


class DefaultNamespace:
    """The default namespace of one client. Any thread may qualify names."""

    def __init__(
        self,
        name: str | None,
        source: NamespaceSource,
        registry: ConnectionString | None,
        remembered: RememberedNames,
    ) -> None:
        """Start with a namespace, or with None to use that of the identity."""
        self.source: NamespaceSource = source
        self.is_final = False
        """Whether the client has connected, so that no name can change any more."""
        self.on_final: list[Callable[[], None]] = []
        """Callbacks that run on the client loop at the first connection."""
        self._remembered = remembered
        self._ignored = ""
        """The changed namespace that the last warning was about, so that it is logged only once."""

        # Call ``recall`` even if a namespace was given, because it also loads the name of the site.
        recalled = remembered.recall(registry)
        self.name = UNKNOWN
        """The namespace, "" for none, or ``UNKNOWN``."""
        if name is not None:
            self.name = name
        elif recalled is not None:
            self.name = recalled

    def qualify(self, name: str) -> str:
        """Add the namespace that is known now to a service name, and keep the name's case.

        In the namespace "shop", "Orders" becomes "shop/Orders".
        """
        return qualified(name, self.name)

    def full_name(self, name: str) -> ServiceName:
        """Return the canonical result of ``qualify``, or raise ``Invalid`` for a malformed name."""
        # Validate the short name first. An empty name, for example, would look valid as "shop/".
        validate_service(name)
        return validate_service(self.qualify(name))

    @property
    def is_known(self) -> bool:
        """Whether ``name`` can be shown. Before a connection, "" may only mean "not known yet"."""
        return self.is_final or self.source != "identity" or self.name not in ("", UNKNOWN)

    def is_certain(self, name: str) -> bool:
        """Return True if the first connection cannot change the full name of a service."""
        return self.is_final or self.source != "identity" or "/" in written_name(name)

    def connected(self, registry: ConnectionString | None, welcome: Welcome) -> None:
        """Learn from the handshake of a connection that has used the given connection string."""
        in_string = registry.namespace if registry else ""
        current = in_string or welcome.namespace
        if self.source == "identity" and not self.is_final:
            self.name = current
            self.source = "connection string" if in_string else "identity"
        elif self.source in ("connection string", "identity") and current != self.name:
            self._warn_of_change(current)

        self._remembered.remember(registry, welcome)
        self.is_final = True
        while self.on_final:
            callback = self.on_final.pop()
            callback()

    def _warn_of_change(self, current: str) -> None:
        shown = current or NO_NAMESPACE
        if shown != self._ignored:
            self._ignored = shown
            log.warning(
                "The default namespace of the token has changed from %r to %r, but this process "
                "keeps the old one. Restart the process to use the new namespace.",
                self.name,
                current,
            )
