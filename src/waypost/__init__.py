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

``import waypost`` also provides the integrations, as in ``waypost.httpx.Transport``. Their code is
in ``waypost.integrations``, and a stub file declares each short name for type checkers.

``waypost run`` imports this package before pytest does, which would warn without the following
word: PYTEST_DONT_REWRITE
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

from waypost._base.installation import Installation as _Installation
from waypost._base.installation import __version__ as __version__
lazy from waypost._base.protocol.access.credentials import AuthMode
lazy from waypost._base.protocol.calls.call_settings import PolicyName
lazy from waypost._base.protocol.health_checks import CheckKind, CheckState, CheckStatus
lazy from waypost._base.protocol.native.commands import OverrideField
lazy from waypost._base.protocol.native.keys import Key
lazy from waypost._base.protocol.native.provider_wire import Checked, Drained
lazy from waypost._base.protocol.native.wire import (
    Consistency,
    NodeStatus,
    ServiceSummary,
    SiteStatus,
)
lazy from waypost._base.protocol.overrides import HostDrain, InstanceOverride, OverrideList
lazy from waypost._base.protocol.problems import NodeProblem, Severity
lazy from waypost._base.protocol.reports.traffic import TrafficSource
lazy from waypost._base.protocol.routing.rollout_plan import RolloutFailureAction, RolloutPlan
lazy from waypost._base.protocol.routing.rollouts import RolloutList, RolloutStatus, VersionFigures
lazy from waypost._base.protocol.routing.rules import (
    Rollout,
    RolloutLabel,
    RolloutState,
    Split,
    SplitList,
)
lazy from waypost._base.protocol.versions import Build
lazy from waypost._client.balance.explanation import Candidate, Choice
lazy from waypost._client.blocking import (
    BlockingCall,
    BlockingKeyWatch,
    BlockingRegistration,
    BlockingRegistry,
    BlockingService,
    BlockingSettings,
    BlockingWatch,
)
lazy from waypost._client.calls.balancer import Balancer
lazy from waypost._client.calls.report import AttemptReport, CallReport, explain
lazy from waypost._client.calls.request import CallRequest
lazy from waypost._client.connect import Connector, connect
lazy from waypost._client.consumer.service_handle import Service, ServiceCall
lazy from waypost._client.consumer.watch import Watch
lazy from waypost._client.keys.lock import Lock
lazy from waypost._client.keys.settings import Settings
lazy from waypost._client.keys.watch import KeyWatch
lazy from waypost._client.lookup import ResolveResult
lazy from waypost._client.provider.check import Check, CheckDefinition
lazy from waypost._client.provider.desired_state import RegistrationState
lazy from waypost._client.provider.registration import PendingRegistration, Registration
lazy from waypost._client.registry import Registry, ServiceList
lazy from waypost._client.settings import extras as _extras
lazy from waypost.errors import (
    CorruptData,
    Denied,
    Invalid,
    KeyChanged,
    LockBusy,
    LockLost,
    NoInstance,
    Overloaded,
    ProtocolViolation,
    ReadOnly,
    Rejected,
    Superseded,
    TimedOut,
    TokenExpired,
    TooOld,
    TooStale,
    Unauthenticated,
    Unavailable,
    UnknownCheck,
    UnknownInstance,
    UnknownLockSession,
    UnknownNode,
    UnknownRollout,
    UnknownService,
    UnknownSession,
    WaypostError,
)
lazy from waypost.integrations._instrument import instrument
lazy from waypost.model import (
    Cause,
    Change,
    ChangeKind,
    Health,
    HealthFilter,
    Instance,
    LoadReport,
    Record,
    Role,
    Silence,
    SilenceSource,
    Source,
    WatchEvent,
)
lazy from waypost.simple import RequestOptions, ServiceConsumer, ServiceProvider, ServiceRegistry

__all__ = [
    "AttemptReport",
    "AuthMode",
    "Balancer",
    "BlockingCall",
    "BlockingKeyWatch",
    "BlockingRegistration",
    "BlockingRegistry",
    "BlockingService",
    "BlockingSettings",
    "BlockingWatch",
    "Build",
    "CallReport",
    "CallRequest",
    "Candidate",
    "Cause",
    "Change",
    "ChangeKind",
    "Check",
    "CheckDefinition",
    "CheckKind",
    "CheckState",
    "CheckStatus",
    "Checked",
    "Choice",
    "Connector",
    "Consistency",
    "CorruptData",
    "Denied",
    "Drained",
    "Health",
    "HealthFilter",
    "HostDrain",
    "Instance",
    "InstanceOverride",
    "Invalid",
    "Key",
    "KeyChanged",
    "KeyWatch",
    "LoadReport",
    "Lock",
    "LockBusy",
    "LockLost",
    "NoInstance",
    "NodeProblem",
    "NodeStatus",
    "Overloaded",
    "OverrideField",
    "OverrideList",
    "PendingRegistration",
    "PolicyName",
    "ProtocolViolation",
    "ReadOnly",
    "Record",
    "Registration",
    "RegistrationState",
    "Registry",
    "Rejected",
    "RequestOptions",
    "ResolveResult",
    "Role",
    "Rollout",
    "RolloutFailureAction",
    "RolloutLabel",
    "RolloutList",
    "RolloutPlan",
    "RolloutState",
    "RolloutStatus",
    "Service",
    "ServiceCall",
    "ServiceConsumer",
    "ServiceList",
    "ServiceProvider",
    "ServiceRegistry",
    "ServiceSummary",
    "Settings",
    "Severity",
    "Silence",
    "SilenceSource",
    "SiteStatus",
    "Source",
    "Split",
    "SplitList",
    "Superseded",
    "TimedOut",
    "TokenExpired",
    "TooOld",
    "TooStale",
    "TrafficSource",
    "Unauthenticated",
    "Unavailable",
    "UnknownCheck",
    "UnknownInstance",
    "UnknownLockSession",
    "UnknownNode",
    "UnknownRollout",
    "UnknownService",
    "UnknownSession",
    "VersionFigures",
    "Watch",
    "WatchEvent",
    "WaypostError",
    "connect",
    "explain",
    "instrument",
]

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


class _ImportHook:
    """A finder and loader that Python consults for each module of Waypost. It has two jobs.

    - It imports ``waypost.integrations.httpx`` under the short name ``waypost.httpx``, and likewise
      for the other integrations.
    - If Waypost has been upgraded on disk while this process runs, it refuses the import. The
      process would otherwise mix modules of the old and the new version.
    """

    def __init__(self) -> None:
        self._installation = _Installation(__path__[0])  # noqa: F405

    def find_spec(self, name: str, _path: object, _target: object = None) -> ModuleSpec | None:
        package, _, rest = name.partition(".")
        if package != __name__ or not rest:
            return None

        self._installation.require_unchanged(name)

        if rest.partition(".")[0] not in _INTEGRATIONS:
            return None
        return ModuleSpec(name, self)  # type: ignore[arg-type]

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
            missing = error.name or ""
            if missing.startswith("waypost."):
                if getattr(sys, "frozen", False):
                    raise ModuleNotFoundError(_extras.not_bundled(missing), name=missing) from error
                raise
            raise _extras.missing_integration(name, error) from error


# The finder must come first, or Python would load a second copy of waypost.grpc.aio.
sys.meta_path.insert(0, _ImportHook())

TYPE_CHECKING = False  # Importing typing would slow the start of every program.
if TYPE_CHECKING:
    from waypost._short_names import *  # noqa: F403  # pyright: ignore[reportMissingModuleSource]

    # Pyright treats a name as private unless it is listed.
    __all__ += ["aiohttp", "asgi", "celery", "grpc", "gunicorn", "httpx"]  # noqa: F405
    __all__ += ["httpx2", "otel", "requests", "urllib3", "wsgi"]  # noqa: F405
else:

    def __getattr__(name: str) -> object:
        """Import an integration through ``_ImportHook``, whose error names a missing library."""
        if name not in _INTEGRATIONS:
            raise AttributeError(f"module 'waypost' has no attribute {name!r}")
        return import_module(f"waypost.{name}")
