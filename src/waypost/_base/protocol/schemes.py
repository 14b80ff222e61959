"""Read the protocol of an instance's main port, and whether it uses TLS. See also ``facts``."""

from typing import Final

from waypost.model import Instance

TLS_SCHEMES: Final = frozenset(("https", "wss", "grpcs"))

# The schemes that the APIs translate, in order of precedence for a port with several names.
SCHEMES: Final = ("grpcs", "https", "grpc", "http")

_WITH_TLS: Final = {"": "https", "http": "https", "grpc": "grpcs"}


def scheme_of(instance: Instance) -> str:
    """Return the URL scheme of the instance's main port, or "" if the registration has none.

    The metadata key ``scheme`` decides if it is present. Otherwise, the scheme comes from the first
    of these that has one:

    1. The key ``protocol``.
    2. The key ``kind``, which the framework Kratos writes.
    3. The name of the main port, as in Kratos and Kubernetes.

    The scheme becomes its TLS variant if the key ``secure`` is "true" (Spring Cloud), or if the
    main port is named "secure" (Eureka and ZooKeeper) or after a scheme with TLS.
    """
    meta = instance.meta
    ports = instance.ports
    if not (meta or ports):
        return ""
    if "scheme" in meta:
        return meta["scheme"].lower()

    scheme = meta.get("protocol", "")
    if scheme not in SCHEMES:
        scheme = meta.get("kind", "")
    if scheme not in SCHEMES:
        scheme = ""
    is_secure = meta.get("secure") == "true"

    if ports:
        port_name = next((name for name in SCHEMES if ports.get(name) == instance.port), "")
        if not scheme:
            scheme = port_name
        if port_name in TLS_SCHEMES or ports.get("secure") == instance.port:
            is_secure = True

    return _WITH_TLS.get(scheme, scheme) if is_secure else scheme


def declares_tls(instance: Instance) -> bool:
    """Return True if the instance's registration says that its main port uses TLS."""
    return scheme_of(instance) in TLS_SCHEMES
