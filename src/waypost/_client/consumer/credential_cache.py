"""Stores data in the disk cache that belongs to one credential, such as a private key."""

from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from time import time

from waypost._client.consumer.service_cache import ServiceCache
from waypost._client.settings.options import ConnectOptions
from waypost._os.cache_files import open_cache_file, replace_cache_file
from waypost._protocol.access.mutual_tls import LIFETIME_S
from waypost.errors import Unavailable
from waypost.model import ServiceName


class CredentialCache:
    """Stores one file per credential and service.

    The files are keyed by credential rather than by identity, because a client that starts during
    an outage cannot ask the registry for its identity.
    """

    def __init__(self, options: ConnectOptions, cache: ServiceCache, suffix: str) -> None:
        self._options = options
        self._cache = cache
        self._suffix = suffix

    def read(self, service: ServiceName) -> bytes:
        """Return the content of the file, or no bytes if it is missing or cannot be trusted."""
        if (path := self._path(service)) is not None:
            with suppress(OSError), open_cache_file(path) as file:
                return file.read()
        return b""

    def write(self, service: ServiceName, content: bytes) -> None:
        """Replace the file, and delete the files that are older than any valid certificate."""
        if (path := self._path(service)) is not None:
            with suppress(OSError):  # The cache of the services logs why a directory is unusable.
                path.parent.mkdir(0o700, parents=True, exist_ok=True)
                replace_cache_file(path, content)
                for other in path.parent.glob(f"*{self._suffix}"):
                    if other != path and time() - other.stat().st_mtime > LIFETIME_S:
                        other.unlink()

    def _path(self, service: ServiceName) -> Path | None:
        if (registry := self._options.registry) is None:
            return None

        # If the connection string comes from a file, read that again, as the token may have been
        # replaced. If the file is unreadable now, use the token from when the client was created.
        with suppress(Unavailable):
            registry = registry.present()
        key = f"{registry.token}\n{registry.jwt_file}\n{registry.fingerprint}\n{service}"
        return self._cache.private_path(sha256(key.encode()).hexdigest(), self._suffix)
