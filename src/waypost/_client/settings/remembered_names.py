"""Stores the facts that a client needs to qualify names if it starts during an outage.

All namespaces share the files of ``service_cache``, which are stored under full names. To find its
services there, a client must know the default namespace of its credential. One more file per
registry therefore has the default namespace of each credential.

The file is written before any service. While the registry has no namespaces, every credential can
use the cache, even a new token without an entry. The entries are written all the same, so that they
exist when the registry gets its first namespace.

The file also has the name of the registry's site, unless other sites are linked to it.
"""

import os
from base64 import urlsafe_b64decode
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final

import msgspec

from waypost._decoding import UNDECODABLE
from waypost._os.cache_files import open_cache_file, replace_cache_file
from waypost._protocol.access.connection_string import ConnectionString
from waypost._protocol.calls.service_hosts import DEFAULT_SITE
from waypost._protocol.native.wire import Welcome
from waypost._user_files import read_user_file

CREDENTIALS_MAX: Final = 256
"""The number of credentials in a file. Rotations add entries, so the oldest ones are dropped."""


class _Content(msgspec.Struct, frozen=True, array_like=True, gc=False):
    has_namespaces: bool
    by_credential: dict[str, str]
    only_site: str = DEFAULT_SITE


_decode: Final = msgspec.msgpack.Decoder(_Content).decode


class RememberedNames:
    """The file of one registry. Without a path, nothing is remembered."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._latest: _Content | None = None
        """The facts from the latest handshake. They include only this client's credential."""
        self._written: _Content | None = None
        """The value of ``_latest`` that was last merged into the file."""
        self.only_site = DEFAULT_SITE
        """The name of the local site, or "" if it has linked sites."""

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
        return content.by_credential.get(_credential_key(registry))

    def remember(self, registry: ConnectionString | None, welcome: Welcome) -> None:
        """Store the facts of a handshake for the next ``write``."""
        self.only_site = "" if welcome.sites else welcome.site
        if self._path is not None:
            key = _credential_key(registry)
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
        except (FileNotFoundError, NotADirectoryError):
            return None
        except (OSError, *UNDECODABLE):
            return _Content(has_namespaces=True, by_credential={})  # Every credential is unknown.


def _credential_key(registry: ConnectionString | None) -> str:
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
