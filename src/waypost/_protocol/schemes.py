"""Read from an instance's registration whether its port uses TLS."""

from typing import Final

from waypost.model import Instance

TLS_SCHEMES: Final = frozenset(("https", "wss", "grpcs"))


def declares_tls(instance: Instance) -> bool:
    """Return True if the instance's registration says that its main port uses TLS.

    The server hooks write ``scheme``, and Spring Cloud writes ``secure`` to Consul and Nacos. The
    TLS port is named "secure" by Eureka and ZooKeeper, and "https" by convention in Kubernetes.
    """
    meta, ports = instance.meta, instance.ports
    if "scheme" in meta:
        return meta["scheme"].lower() in TLS_SCHEMES
    return meta.get("secure") == "true" or instance.port in (
        ports.get("secure"),
        ports.get("https"),
    )
