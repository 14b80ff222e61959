"""Connection settings for an external etcd cluster."""

from collections.abc import Callable

import msgspec

from waypost.errors import repr_without


class EtcdSettings(msgspec.Struct, frozen=True, kw_only=True):
    endpoints: tuple[str, ...]  # One or more URLs, as http://host:port or https://host:port.
    prefix: str = "/waypost"  # Registries that share an etcd cluster need different key prefixes.
    ca: str = ""  # The path of the CA bundle that verifies etcd, or "" for gRPC's default roots.
    cert: str = ""
    key: str = ""  # The path of the private key for `cert`, the client certificate for mutual TLS.
    user: str = ""
    password: str = ""  # The password at the start.

    # Returns the password that its file has now. It may raise `OSError` or `Invalid`.
    renewed_password: Callable[[], str] | None = None

    __repr__ = repr_without("password", "renewed_password")
