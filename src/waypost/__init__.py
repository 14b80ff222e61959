"""Waypost: a service registry and discovery system.

Use ``connect`` with ``async with``, or with a plain ``with`` in blocking code::

    async with waypost.connect() as registry:
        # A provider registers an instance.
        async with registry.register("orders", port=8080):
            ...

        # A consumer picks an instance from a live, local view.
        orders = registry.service("orders")
        async with orders.call() as instance:
            ...

``ServiceRegistry``, ``ServiceProvider`` and ``ServiceConsumer`` offer a simpler, URL-based API.

Names are imported on first use, which keeps ``import waypost`` fast. ``__init__.pyi`` declares them
for type checkers.

Each module of ``waypost.integrations`` has a short name, such as ``waypost.httpx``. Type checkers
understand the short name as an attribute, but need the full name in an ``import`` statement.

``waypost run`` imports this package before pytest does, which would warn without the following
word: PYTEST_DONT_REWRITE
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

from waypost._installation import Installation as _Installation

__version__ = "1.1.0"

# The module that defines each public name.
_HOMES = {
    "BlockingCall": "waypost._client.blocking",
    "BlockingRegistration": "waypost._client.blocking",
    "BlockingRegistry": "waypost._client.blocking",
    "BlockingService": "waypost._client.blocking",
    "BlockingWatch": "waypost._client.blocking",
    "Check": "waypost._client.provider.check",
    "CheckDefinition": "waypost._client.provider.check",
    "Connector": "waypost._client.connect",
    "connect": "waypost._client.connect",
    "RegistrationState": "waypost._client.provider.desired_state",
    "Watch": "waypost._client.consumer.watch",
    "PendingRegistration": "waypost._client.provider.registration",
    "Registration": "waypost._client.provider.registration",
    "Registry": "waypost._client.registry",
    "ResolveResult": "waypost._client.lookup",
    "ServiceList": "waypost._client.registry",
    "Service": "waypost._client.consumer.service_handle",
    "ServiceCall": "waypost._client.consumer.service_handle",
    "CheckKind": "waypost._protocol.health_checks",
    "CheckState": "waypost._protocol.health_checks",
    "CheckStatus": "waypost._protocol.health_checks",
    "AuthMode": "waypost._protocol.access.credentials",
    "OverrideField": "waypost._protocol.native.commands",
    "HostDrain": "waypost._protocol.overrides",
    "InstanceOverride": "waypost._protocol.overrides",
    "OverrideList": "waypost._protocol.overrides",
    "Rollout": "waypost._protocol.routing.rules",
    "RolloutFailureAction": "waypost._protocol.routing.rollout_plan",
    "RolloutList": "waypost._protocol.routing.rollouts",
    "RolloutPlan": "waypost._protocol.routing.rollout_plan",
    "RolloutStatus": "waypost._protocol.routing.rollouts",
    "VersionFigures": "waypost._protocol.routing.rollouts",
    "TrafficSource": "waypost._protocol.reports.traffic",
    "RolloutLabel": "waypost._protocol.routing.rules",
    "RolloutState": "waypost._protocol.routing.rules",
    "Split": "waypost._protocol.routing.rules",
    "SplitList": "waypost._protocol.routing.rules",
    "Checked": "waypost._protocol.native.provider_wire",
    "Consistency": "waypost._protocol.native.wire",
    "Drained": "waypost._protocol.native.provider_wire",
    "NodeStatus": "waypost._protocol.native.wire",
    "ServiceSummary": "waypost._protocol.native.wire",
    "NodeProblem": "waypost._protocol.problems",
    "Severity": "waypost._protocol.problems",
    "SiteStatus": "waypost._protocol.native.wire",
    "Build": "waypost._protocol.versions",
    "Candidate": "waypost._balance.explanation",
    "Choice": "waypost._balance.explanation",
    "PolicyName": "waypost._protocol.calls.call_settings",
    "CorruptData": "waypost.errors",
    "Denied": "waypost.errors",
    "Invalid": "waypost.errors",
    "NoInstance": "waypost.errors",
    "Overloaded": "waypost.errors",
    "ProtocolViolation": "waypost.errors",
    "ReadOnly": "waypost.errors",
    "Rejected": "waypost.errors",
    "Superseded": "waypost.errors",
    "TimedOut": "waypost.errors",
    "TokenExpired": "waypost.errors",
    "TooOld": "waypost.errors",
    "TooStale": "waypost.errors",
    "Unauthenticated": "waypost.errors",
    "Unavailable": "waypost.errors",
    "UnknownCheck": "waypost.errors",
    "UnknownInstance": "waypost.errors",
    "UnknownLockSession": "waypost.errors",
    "UnknownNode": "waypost.errors",
    "UnknownRollout": "waypost.errors",
    "UnknownService": "waypost.errors",
    "UnknownSession": "waypost.errors",
    "WaypostError": "waypost.errors",
    "Balancer": "waypost._calls.balancer",
    "AttemptReport": "waypost._calls.report",
    "CallRequest": "waypost._calls.request",
    "CallReport": "waypost._calls.report",
    "explain": "waypost._calls.report",
    "instrument": "waypost.integrations._instrument",
    "Cause": "waypost.model",
    "Change": "waypost.model",
    "ChangeKind": "waypost.model",
    "Health": "waypost.model",
    "HealthFilter": "waypost.model",
    "Instance": "waypost.model",
    "LoadReport": "waypost.model",
    "Record": "waypost.model",
    "Role": "waypost.model",
    "Silence": "waypost.model",
    "SilenceSource": "waypost.model",
    "Source": "waypost.model",
    "WatchEvent": "waypost.model",
    "RequestOptions": "waypost.simple",
    "ServiceConsumer": "waypost.simple",
    "ServiceProvider": "waypost.simple",
    "ServiceRegistry": "waypost.simple",
}
# These are left out of __all__, or "from waypost import *" would require all of their libraries.
_INTEGRATIONS = (
    "aiohttp",
    "asgi",
    "celery",
    "grpc",
    "gunicorn",
    "httpx",
    "httpx2",
    "otel",
    "requests",
    "urllib3",
    "wsgi",
)

# Type checkers read the literal list in __init__.pyi.
__all__ = list(_HOMES)  # pyright: ignore[reportUnsupportedDunderAll]


class _ImportHook:
    """A finder and loader that Python consults for each module of Waypost. It has two jobs.

    - It imports ``waypost.integrations.httpx`` under the short name ``waypost.httpx``, and likewise
      for the other integrations.
    - If Waypost has been upgraded on disk while this process runs, it refuses the import. The
      process would otherwise mix modules of the old and the new version.
    """

    def __init__(self) -> None:
        self._installation = _Installation(__path__[0])

    def find_spec(self, name: str, _path: object, _target: object = None) -> ModuleSpec | None:
        package, _, rest = name.partition(".")
        if package != __name__ or not rest:
            return None

        self._installation.require_unchanged(name)

        if rest.partition(".")[0] not in _INTEGRATIONS:
            return None
        return ModuleSpec(name, self)  # pyright: ignore[reportArgumentType]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, placeholder: ModuleType) -> None:
        """Replace the placeholder. The import system returns the entry in ``sys.modules``."""
        name = placeholder.__name__.partition(".")[2]
        try:
            module = import_module(f"waypost.integrations.{name}")
            for public in getattr(module, "__all__", ()):  # A missing library must fail the import.
                getattr(module, public)
            sys.modules[placeholder.__name__] = module
        except ModuleNotFoundError as error:
            from waypost._client.settings.extras import missing_integration, not_bundled

            missing = error.name or ""
            if missing.startswith("waypost."):
                if getattr(sys, "frozen", False):
                    raise ModuleNotFoundError(not_bundled(missing), name=missing) from error
                raise
            raise missing_integration(name, error) from error


# The finder must come first, or Python would load a second copy of waypost.grpc.aio.
sys.meta_path.insert(0, _ImportHook())


def __getattr__(name: str) -> object:
    if name in _INTEGRATIONS:
        return import_module(f"waypost.{name}")
    if name not in _HOMES:
        raise AttributeError(f"module 'waypost' has no attribute {name!r}")
    value: object = getattr(import_module(_HOMES[name]), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *_HOMES})
