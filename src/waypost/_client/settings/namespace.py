"""The default namespace of a client, which turns the names in a program into full names.

The first of these that has a namespace decides: an argument, ``$WAYPOST_NAMESPACE``, the connection
string, and the identity. Only a node knows the identity's namespace. Until the first connection,
the client therefore uses the one that ``RememberedNames`` has for the same credential. Without
that, it uses ``UNKNOWN``, so that no cache entry matches. The first connection then corrects the
views and the registrations.

Invariants:

- Nothing is sent to the registry before the namespace is final.
- A final namespace never changes, because a running process must not move to another environment.
"""

import os
from base64 import urlsafe_b64decode
from collections.abc import Callable
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.os.cache_files import open_cache_file, replace_cache_file
from waypost._base.os.safe_logging import SafeLogger
from waypost._base.protocol.access.connection_string import ConnectionString
from waypost._base.protocol.calls.service_hosts import DEFAULT_SITE
from waypost._base.protocol.native.wire import Welcome
from waypost._base.user_files import read_user_file
from waypost._client.settings.variables import NAMESPACE_VARIABLE, NO_NAMESPACE
from waypost.model import (
    ServiceName,
    qualified,
    validate_namespace,
    validate_service,
    written_name,
)

# The most credentials in a file. Rotations add entries, so the oldest ones are dropped.
CREDENTIALS_MAX: Final = 256

log = SafeLogger("waypost.client")

# The placeholder for a namespace that the client has yet to learn. No real one has this name.
UNKNOWN: Final = "?"

# Where a namespace comes from. Before the first connection, "identity" only means that no argument
# or variable has chosen one. That connection changes the source to "connection string" if the
# string turns out to have a namespace.
NamespaceSource = Literal["argument", "variable", "connection string", "identity"]


class _Content(msgspec.Struct, frozen=True, array_like=True, gc=False):
    has_namespaces: bool
    by_credential: dict[str, str]
    only_site: str = DEFAULT_SITE


_decode: Final = msgspec.msgpack.Decoder(_Content).decode


class RememberedNames:
    """The file that lets a client qualify names if it starts during an outage.

    All namespaces share the files of ``service_cache``, which are stored under full names. One more
    file per registry therefore has the default namespace of each credential. It also has the name
    of the registry's site, unless other sites are linked to it. Without a path, nothing is stored.

    The file is written before any service. While the registry has no namespaces, every credential
    can use the cache, even a new token without an entry. The entries are written all the same, so
    that they exist when the registry gets its first namespace.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        # The facts from the latest handshake. They include only this client's credential.
        self._latest: _Content | None = None
        self._written: _Content | None = None  # The `_latest` that was last merged into the file.
        self.only_site = DEFAULT_SITE  # The name of the local site, or "" if it has linked sites.

    def recall(self, registry: ConnectionString | None) -> str | None:
        """Load ``only_site`` from the file, and return the default namespace of a credential.

        The result is "" for no namespace, which is also assumed if there is no file. It is None if
        the registry has namespaces, but the file has no entry for the credential.
        """
        content = self._read()
        if content is None:
            return ""

        self.only_site = content.only_site
        if not content.has_namespaces:
            return ""
        return content.by_credential.get(credential_key(registry))

    def remember(self, registry: ConnectionString | None, welcome: Welcome) -> None:
        """Store the facts of a handshake for the next ``write``."""
        self.only_site = "" if welcome.sites else welcome.site
        if self._path is not None:
            key = credential_key(registry)
            own = {key: welcome.namespace} if key else {}
            self._latest = _Content(welcome.has_namespaces, own, self.only_site)

    def write(self) -> None:
        """Update the file. The caller must hold the lock of the directory.

        Raises:
            OSError: The file cannot be written, so no service may be written either.
        """
        latest = self._latest
        if self._path is None or latest is None:
            return
        if latest is self._written and self._path.exists():
            os.utime(self._path)  # The cache must not prune this file before the services' files.
            return

        # Keep the entries of other credentials, and put this client's entry last, so that the
        # oldest ones are dropped first.
        before = self._read()
        known = before.by_credential if before else {}
        entries: list[tuple[str, str]] = []
        for key, namespace in known.items():
            is_obsolete = bool(namespace) and not latest.has_namespaces
            if key not in latest.by_credential and not is_obsolete:
                entries.append((key, namespace))
        entries += latest.by_credential.items()

        content = _Content(
            latest.has_namespaces, dict(entries[-CREDENTIALS_MAX:]), latest.only_site
        )
        replace_cache_file(self._path, msgspec.msgpack.encode(content))
        self._written = latest

    def _read(self) -> _Content | None:
        if self._path is None:
            return None
        try:
            with open_cache_file(self._path) as file:
                return _decode(file.read())
        except FileNotFoundError, NotADirectoryError:
            return None
        except (OSError, *UNDECODABLE):
            return _Content(has_namespaces=True, by_credential={})  # Every credential is unknown.


def credential_key(registry: ConnectionString | None) -> str:
    """Return a digest that identifies a credential, or "" if its JWT cannot be read."""
    parts: list[object] = [registry.token if registry else ""]
    if registry is not None and registry.jwt_file is not None:
        # A JWT is replaced every few minutes, but these claims stay the same for a workload.
        try:
            encoded_payload = read_user_file(registry.jwt_file).split(".")[1]
            payload = urlsafe_b64decode(encoded_payload + "==")  # A JWT omits the padding.
            claims = msgspec.json.decode(payload, type=dict[str, Any])
        except (OSError, ValueError, IndexError, *UNDECODABLE):
            return ""
        parts = [str(registry.jwt_file), *map(claims.get, ("iss", "aud", "sub"))]
    return blake2b(repr(parts).encode(), digest_size=16).hexdigest()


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

        # Whether the client has connected, so that no name can change any more.
        self.is_final = False

        # Callbacks that run on the client loop at the first connection.
        self.on_final: list[Callable[[], None]] = []

        self._remembered = remembered
        # The changed namespace that the last warning was about, so that it is logged only once.
        self._ignored = ""

        # Call ``recall`` even if a namespace was given, because it also loads the name of the site.
        recalled = remembered.recall(registry)
        self.name = UNKNOWN  # The namespace, "" for none, or `UNKNOWN`.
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
