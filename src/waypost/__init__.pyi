from waypost._balance.explanation import Candidate, Choice
from waypost._calls.balancer import Balancer
from waypost._calls.report import AttemptReport, CallReport, explain
from waypost._calls.request import CallRequest
from waypost._client.blocking import (
    BlockingCall,
    BlockingRegistration,
    BlockingRegistry,
    BlockingService,
    BlockingWatch,
)
from waypost._client.connect import Connector, connect
from waypost._client.consumer.service_handle import Service, ServiceCall
from waypost._client.consumer.watch import Watch
from waypost._client.lookup import ResolveResult
from waypost._client.provider.check import Check, CheckDefinition
from waypost._client.provider.desired_state import RegistrationState
from waypost._client.provider.registration import PendingRegistration, Registration
from waypost._client.registry import Registry, ServiceList
from waypost._protocol.access.credentials import AuthMode
from waypost._protocol.calls.call_settings import PolicyName
from waypost._protocol.health_checks import CheckKind, CheckState, CheckStatus
from waypost._protocol.native.commands import OverrideField
from waypost._protocol.native.provider_wire import Checked, Drained
from waypost._protocol.native.wire import Consistency, NodeStatus, ServiceSummary, SiteStatus
from waypost._protocol.overrides import HostDrain, InstanceOverride, OverrideList
from waypost._protocol.problems import NodeProblem, Severity
from waypost._protocol.reports.traffic import TrafficSource
from waypost._protocol.routing.rollout_plan import RolloutFailureAction, RolloutPlan
from waypost._protocol.routing.rollouts import RolloutList, RolloutStatus, VersionFigures
from waypost._protocol.routing.rules import Rollout, RolloutLabel, RolloutState, Split, SplitList
from waypost._protocol.versions import Build
from waypost.errors import (
    CorruptData,
    Denied,
    Invalid,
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
from waypost.integrations import aiohttp as aiohttp
from waypost.integrations import asgi as asgi
from waypost.integrations import celery as celery
from waypost.integrations import grpc as grpc
from waypost.integrations import gunicorn as gunicorn
from waypost.integrations import httpx as httpx
from waypost.integrations import httpx2 as httpx2
from waypost.integrations import otel as otel
from waypost.integrations import requests as requests
from waypost.integrations import urllib3 as urllib3
from waypost.integrations import wsgi as wsgi
from waypost.integrations._instrument import instrument
from waypost.model import (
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
from waypost.simple import RequestOptions, ServiceConsumer, ServiceProvider, ServiceRegistry

__all__ = [
    "AttemptReport",
    "AuthMode",
    "Balancer",
    "BlockingCall",
    "BlockingRegistration",
    "BlockingRegistry",
    "BlockingService",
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
    "LoadReport",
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

__version__: str
