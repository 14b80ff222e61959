"""Waypost: a service registry and discovery system.

    async with waypost.connect() as registry:              # or ``with``, for blocking code
        async with registry.register("orders", port=8080):     # a provider
            ...
        orders = registry.service("orders")                     # a consumer: a live local view
        async with orders.call() as instance:
            ...

``ServiceRegistry``, ``ServiceProvider`` and ``ServiceConsumer`` are the same in the plainest form.

Every name is imported when it is first used, so that ``import waypost`` costs next to nothing
wherever it stands.  Their types are in ``__init__.pyi``.
"""

from importlib import import_module

__version__ = "0.1.0"

_HOMES = {
    "connect": "waypost._client.connect",
    "Balancer": "waypost.integrations._outbound.balancer",
    "explain": "waypost.integrations._outbound.call_report",
    "description_of": "waypost._protocol.agents.descriptions",
    "LoadReport": "waypost.model",
    "ResolveResult": "waypost._client.registry",
    "Registration": "waypost._client.registration",
    "Registry": "waypost._client.registry",
    "Service": "waypost._client.service",
    "ServiceList": "waypost._client.registry",
    "Watch": "waypost._client.live_views",
    "BlockingRegistration": "waypost._client.blocking",
    "BlockingRegistry": "waypost._client.blocking",
    "BlockingService": "waypost._client.blocking",
    "BlockingWatch": "waypost._client.blocking",
    "ServiceConsumer": "waypost.simple",
    "ServiceProvider": "waypost.simple",
    "ServiceRegistry": "waypost.simple",
    "Change": "waypost.model",
    "Check": "waypost._client.check",
    "Health": "waypost.model",
    "Instance": "waypost.model",
    "Record": "waypost.model",
    "CorruptData": "waypost.errors",
    "Invalid": "waypost.errors",
    "NoInstance": "waypost.errors",
    "Overloaded": "waypost.errors",
    "ProtocolViolation": "waypost.errors",
    "ReadOnly": "waypost.errors",
    "Rejected": "waypost.errors",
    "Superseded": "waypost.errors",
    "TimedOut": "waypost.errors",
    "TooOld": "waypost.errors",
    "TooStale": "waypost.errors",
    "Unavailable": "waypost.errors",
    "UnknownInstance": "waypost.errors",
    "UnknownService": "waypost.errors",
    "UnknownSession": "waypost.errors",
    "WaypostError": "waypost.errors",
}


_CALLERS = ("aiohttp", "grpc", "httpx", "httpx2", "mcp", "otel", "requests", "urllib3")
_SERVERS = ("asgi", "celery", "gunicorn", "wsgi")


def __getattr__(name: str) -> object:
    if name in _CALLERS or name in _SERVERS:
        try:
            return import_module(f"waypost.integrations.{name}")
        except ModuleNotFoundError as error:
            error.add_note(f"waypost.{name} needs it: install Waypost with its extra [{name}]")
            raise
    if name not in _HOMES:
        raise AttributeError(f"module 'waypost' has no attribute {name!r}")
    value: object = getattr(import_module(_HOMES[name]), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *_HOMES})
