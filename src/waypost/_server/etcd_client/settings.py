"""Connection settings for an external etcd cluster."""

from collections.abc import Callable

import msgspec

from waypost.errors import repr_without


class EtcdSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The endpoints, key prefix and credentials for an etcd cluster."""

    endpoints: tuple[str, ...]
    """The URLs of one or more etcd members, as ``http://host:port`` or ``https://host:port``."""
    prefix: str = "/waypost"
    """The prefix of all keys. Registries that share an etcd cluster need different prefixes."""
    ca: str = ""
    """The path of the CA bundle used to verify etcd's certificate.

    If the path is empty, gRPC's default root certificates are used.
    """
    cert: str = ""
    key: str = ""
    """The path of the private key for ``cert``, the client certificate for mutual TLS."""
    user: str = ""
    password: str = ""
    """The password at the start."""
    renewed_password: Callable[[], str] | None = None
    """Returns the password that its file has now. It may raise ``OSError`` or ``Invalid``."""

    __repr__ = repr_without("password", "renewed_password")
