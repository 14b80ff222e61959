"""Connection settings for an external etcd cluster."""

from collections.abc import Callable

import msgspec

from waypost.errors import repr_without


class EtcdSettings(msgspec.Struct, frozen=True, kw_only=True):
    # The URLs of one or more etcd members, as `http://host:port` or `https://host:port`.
    endpoints: tuple[str, ...]

    # The prefix of all keys. Registries that share an etcd cluster need different prefixes.
    prefix: str = "/waypost"

    ca: str = ""  # The path of the CA bundle that verifies etcd, or "" for gRPC's default roots.
    cert: str = ""
    key: str = ""  # The path of the private key for `cert`, the client certificate for mutual TLS.
    user: str = ""
    password: str = ""  # The password with which the node was started.

    # A function that returns the current content of the password file. It may raise `OSError` or
    # `Invalid`.
    renewed_password: Callable[[], str] | None = None

    __repr__ = repr_without("password", "renewed_password")
