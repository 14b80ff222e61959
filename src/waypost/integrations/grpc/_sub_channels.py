"""Subchannel management and status handling, shared by the blocking and asyncio channels."""

import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Any, Final

import grpc
from grpc import StatusCode

from waypost._balance import Outcome, TrackedEndpoint
from waypost._balance.outcome import outcome_of_grpc_code
from waypost._calls.balancer import Balancer, router_of
from waypost._calls.call import CONNECT_S, FINAL_OUTCOMES, BalancedCall
from waypost._calls.instance_pools import InstancePools
from waypost._calls.request import (
    CallRequest,
    HeaderItems,
    baggage_in,
    with_baggage,
)
from waypost._calls.route import Route
from waypost._calls.service_names import LITERAL, SUFFIX, candidates_of
from waypost._client.lanes import Mark, lane_or, mark_of
from waypost._client.service import LiveService, StartedCall
from waypost._protocol.call_target import REJECTED_HEADER, TARGET_HEADER, target_of
from waypost._protocol.destinations import Destination
from waypost._protocol.host_port import join_host_port
from waypost._protocol.statuses import CONNECT
from waypost._protocol.tally import is_early
from waypost.integrations.grpc._internals import is_disconnected, layers_of
from waypost.model import Instance, dotted_name, validate_service

POLL_S: Final = 0.05
"""The polling interval while waiting for an instance to become available.

Each poll only reads local memory, so frequent polling is cheap.
"""
_NO_SIDE_EFFECTS: Final = 1
"""The ``idempotency_level`` of a method that only reads."""
Options = Sequence[tuple[str, Any]]
_USER_AGENT: Final = "grpc.secondary_user_agent"
_PUSHBACK: Final = "grpc-retry-pushback-ms"
"""The trailer with which a server delays or forbids a retry (gRFC A6, "Pushback")."""
_PUSHBACK_S_MAX: Final = 10.0
"""The longest pushback that a call without a deadline waits for.

The caller has not asked for retries, so an error is more useful than a long, silent pause.
"""
_MESSAGE_ERRORS: Final = (
    "message larger than max",
    "Exception serializing request",
    "Invalid metadata",
)
"""Details of the errors with which gRPC itself rejects a message, whichever instance is called."""


def method_classes(base: type, api: Any) -> dict[str, Callable[..., Any]]:
    """Return a subclass of ``base`` for each kind of method.

    Libraries such as google-api-core tell streams from unary methods by their classes.
    """
    classes: dict[str, Callable[..., Any]] = {}
    for kind in ("unary_unary", "unary_stream", "stream_unary", "stream_stream"):
        name = kind.title().replace("_", "") + "MultiCallable"
        classes[kind] = getattr(api, name).register(type(name, (base,), {}))
    return classes


class SubChannel:
    def __init__(self, channel: Any) -> None:
        self.channel = layers_of(channel)[-1]  # Tracers wrap the service's channel instead.
        self.methods: dict[object, Any] = {}


class NamedChannel:
    """A channel to a service. ``api`` is either the ``grpc`` or the ``grpc.aio`` module."""

    def __init__(
        self,
        api: Any,
        name: str,
        balancer: Balancer | None,
        credentials: grpc.ChannelCredentials | None,
        options: Options,
        **more: Any,
    ) -> None:
        validate_service(name)
        name = name.lower()
        candidates = candidates_of(name)
        self.name = candidates[0].service if candidates else name
        self.host = name + LITERAL if self.name == name else name.rpartition(".")[0] + SUFFIX
        self.router = router_of(balancer)
        self.is_closed = False
        self._authority = dotted_name(name.removeprefix("/")).replace("/", ".")
        settings = {
            # Don't use gRPC's global subchannel pool. An instance that restarts at the same address
            # would otherwise inherit the reconnect backoff of the old connection.
            "grpc.use_local_subchannel_pool": 1,
            "grpc.max_reconnect_backoff_ms": 1_000,
            "grpc.enable_http_proxy": 0,
        }
        self.needs_tls = credentials is not None

        def connect(instance: Instance, to: Destination) -> SubChannel:
            target = join_host_port(to.host, to.port)
            key = "grpc.ssl_target_name_override" if to.uses_tls else "grpc.default_authority"
            # gRPC derives both names from its target, unless an option replaces them.
            own: dict[str, Any] = {} if to.is_renamed else {key: to.name}
            agent = dict(options).get(_USER_AGENT, "")
            called = target_of(instance.service, instance.host, instance.port)
            named = {_USER_AGENT: f"{agent} {TARGET_HEADER}/{called}".lstrip()}
            if len(self._service().pool.endpoints) > 1:
                # Despite its name, this option is the connect timeout. The default is 20 seconds.
                own["grpc.min_reconnect_backoff_ms"] = int(CONNECT_S * 1_000)
            arguments = more | {"options": list((settings | own | dict(options) | named).items())}
            if not to.uses_tls:
                return SubChannel(api.insecure_channel(target, **arguments))
            secure = credentials or grpc.ssl_channel_credentials()
            return SubChannel(api.secure_channel(target, secure, **arguments))

        self.subs = InstancePools(connect)
        self.method_classes: dict[str, Callable[..., Any]]

    def sub_channel(self, route: Route, endpoint: TrackedEndpoint) -> SubChannel:
        return self.subs.of(route.service, endpoint, self._authority, "grpc", self.needs_tls)

    def _service(self) -> LiveService:
        router, host = self.router, self.host
        return (router.routes.get(host) or router.route_to(*router.candidates(host)[0])).service

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:  # noqa: ARG002
        """Return the connectivity state, which is ``READY`` if an instance can be picked."""
        if self.is_closed:
            return grpc.ChannelConnectivity.SHUTDOWN
        service = self._service()
        if service.pool.endpoints or lane_or(service.own_lane) in service.lanes:
            return grpc.ChannelConnectivity.READY
        return grpc.ChannelConnectivity.TRANSIENT_FAILURE

    def mark(self, options: dict[str, Any]) -> Mark | None:
        """Return the mark of a call, and add it to the metadata in the call's options."""
        metadata = options.get("metadata")
        mark = mark_of(baggage_in(metadata) if metadata else "", self.router.own_lane)
        if mark is not None:
            options["metadata"] = tuple(with_baggage(metadata or (), mark.baggage))
        return mark

    def _method(self, kind: str, path: str, codecs: tuple[Any, ...], more: dict[str, Any]) -> Any:
        return self.method_classes[kind](self, kind, path, codecs, more)

    def unary_unary(self, method: str, *codecs: Any, **more: Any) -> Any:
        return self._method("unary_unary", method, codecs, more)

    def unary_stream(self, method: str, *codecs: Any, **more: Any) -> Any:
        return self._method("unary_stream", method, codecs, more)

    def stream_unary(self, method: str, *codecs: Any, **more: Any) -> Any:
        return self._method("stream_unary", method, codecs, more)

    def stream_stream(self, method: str, *codecs: Any, **more: Any) -> Any:
        return self._method("stream_stream", method, codecs, more)


class NamedMethod:
    """The callable for one RPC method of a stub."""

    def __init__(
        self,
        channel: NamedChannel,
        kind: str,
        path: str,
        codecs: tuple[Any, ...],
        more: dict[str, Any],
    ) -> None:
        self.channel, self.kind, self.path = channel, kind, path
        level = _declared_idempotency(path) if kind == "unary_unary" else None
        self.is_read = level == _NO_SIDE_EFFECTS
        self.is_idempotent = level is not None and bool(level or channel.router.is_idempotent(path))
        self._arguments = path, codecs, more

    def at(self, route: Route, endpoint: TrackedEndpoint) -> Any:
        """Return the gRPC callable that invokes this method on the given instance."""
        if self.channel.is_closed:
            raise ValueError("The channel is closed. Open a new one.")
        sub = self.channel.sub_channel(route, endpoint)
        path, codecs, more = self._arguments
        # Key the cache by method path instead of by stub. Interceptors and some programs create a
        # new stub for every call, which would make the cache grow without limit.
        owner, method = sub.methods.get(path) or (None, None)
        if owner is not self:
            method = getattr(sub.channel, self.kind)(path, *codecs, **more)
            sub.methods[path] = self, method
        return method


def _declared_idempotency(path: str) -> int:
    """Return the ``idempotency_level`` in the method's ``.proto`` definition, or 0."""
    if pools := sys.modules.get("google.protobuf.descriptor_pool"):
        with suppress(KeyError):
            method = pools.Default().FindMethodByName(path.lstrip("/").replace("/", "."))
            return int(method.GetOptions().idempotency_level)
    return 0


def _pushback_s(trailers: Any) -> float | None:
    """Return the delay that a server demands before a retry. It is infinite to forbid a retry."""
    for key, value in trailers or ():
        if key == _PUSHBACK:
            return int(value) / 1_000 if re.fullmatch(r"\d{1,15}", str(value)) else inf
    return None


class GrpcCall(BalancedCall[Any]):
    _unsent_error: Exception | None = None
    _opened: StartedCall | None = None
    """The current attempt of a stream or a future."""

    def __init__(
        self,
        method: NamedMethod,
        route: Route,
        request: Any,
        timeout_s: float | None,
        options: dict[str, Any],
    ) -> None:
        self.method, self.request, self.options = method, request, options
        self.needs_tls = method.channel.needs_tls
        super().__init__(
            method.channel.router, route, method.is_idempotent, method.is_read, timeout_s
        )
        if method.kind != "unary_unary":  # Apply only the caller's own timeout to streams.
            self.ends_s = inf if timeout_s is None else monotonic() + timeout_s

    def headers(self) -> HeaderItems:
        return self.options.get("metadata") or ()

    def describe(self, headers: dict[str, str]) -> CallRequest:
        message = self.request if self.method.kind.startswith("unary") else None
        return CallRequest("POST", self.method.path, "", headers, message)

    @property
    def left_s(self) -> float | None:
        return None if self.ends_s == inf else max(0, self.ends_s - monotonic())

    @property
    def waits_for_instance(self) -> bool:
        if not self.options.get("wait_for_ready") or self.method.channel.is_closed:
            return False
        self.route.service.idle_s = 0.0
        return not self.route.service.pool.serving and self.left_s != 0

    @property
    def code_of_none(self) -> StatusCode:
        return StatusCode.DEADLINE_EXCEEDED if self.left_s == 0 else StatusCode.UNAVAILABLE

    def attempt_options(self) -> dict[str, Any]:
        """Return the call options, disabling ``wait_for_ready`` if other instances can be tried."""
        return self.options | {"wait_for_ready": False} if self.has_others else self.options

    def renew_limit(self) -> None:
        self._first_limit_s = self.limit_s()

    def note_error(self, error: Any, endpoint: TrackedEndpoint) -> None:
        """Record whether a gRPC error means that no servicer has seen the request.

        The status code does not indicate this, so the error message is checked for a connection
        failure. A server could return the same message if one of its downstream calls failed, so
        the message is trusted only if the subchannel is disconnected.
        """
        instance = endpoint.record.instance
        rejection = REJECTED_HEADER, target_of(instance.service, instance.host, instance.port)
        if rejection in map(tuple, error.trailing_metadata() or ()):
            self._unsent_error = error
        if (pushback_s := _pushback_s(error.trailing_metadata())) is not None:
            self.not_before_s = max(self.not_before_s, monotonic() + pushback_s)
        channel = self.method.channel.sub_channel(self.route, endpoint).channel
        has_failed = not self.method.channel.is_closed and is_disconnected(channel)
        if has_failed and (error.details() or "").startswith(
            ("failed to connect", "errors resolving")
        ):
            self._unsent_error = error

    def classify(self, error: Any) -> Outcome:
        if not self.is_response(error):
            return "client_error"
        if error is self._unsent_error:
            return "failed_before_sending"
        return self._outcome_of_status(error.code(), error.details(), error.trailing_metadata())

    def _outcome_of_status(self, code: StatusCode, details: str | None, trailers: Any) -> Outcome:
        if code is StatusCode.OK:
            return "success"
        if self.method.channel.is_closed or any(map((details or "").__contains__, _MESSAGE_ERRORS)):
            return "client_error"
        if code is StatusCode.CANCELLED:  # A server that is shutting down cancels its calls.
            return "failed_after_sending"
        if code is StatusCode.UNAVAILABLE and _pushback_s(trailers) is not None:
            return "overloaded"
        return outcome_of_grpc_code(code.name)

    def is_timeout(self, error: Any) -> bool:
        return error.code() is StatusCode.DEADLINE_EXCEEDED

    def is_response(self, error: Exception) -> bool:
        return hasattr(error, "trailing_metadata")

    def another(
        self,
        outcome: Outcome,
        otherwise: TrackedEndpoint | None = None,
        *,
        is_timeout: bool = False,
    ) -> TrackedEndpoint | None:
        now_s = monotonic()
        latest_s = self.ends_s if self.ends_s < inf else now_s + _PUSHBACK_S_MAX
        if self.not_before_s > (now_s if is_timeout else latest_s):
            if self._report is not None:
                self._report.gave_up = "the server's pushback forbids a retry"
            return None
        if outcome == "overloaded" and self.not_before_s:  # The instance has invited a retry.
            endpoints = self.route.service.pool.endpoints
            otherwise = next((each for each in endpoints if each.id == self.tried[-1]), None)
        return super().another(outcome, otherwise, is_timeout=is_timeout)

    def name_of(self, error: Any) -> str:
        return str(error.code().name) if self.is_response(error) else super().name_of(error)

    def candidates(self) -> Iterator[Any]:
        """Choose the instance for a stream or a future, which cannot be retried once it is open.

        Yield the channels of instances as long as there is an alternative. The caller connects each
        channel, and takes the next one if that fails. ``closed`` must follow in any case.
        """
        self.is_timed = self.method.kind == "unary_unary"
        self._opened = started = self.begin(self.first())
        while self.has_others and not self.method.channel.is_closed:
            yield self.method.channel.sub_channel(self.route, started.endpoint).channel
            if (endpoint := self.another("failed_before_sending")) is None:
                return
            self.end(started, "failed_before_sending", CONNECT, StatusCode.UNAVAILABLE.name)
            started.service.note_failed_connection(started.endpoint)
            self._opened = started = self.begin(endpoint)

    def open(self, method: str = "__call__") -> Any:
        """Start a stream or a future on the instance that ``candidates`` chose."""
        assert self._opened is not None
        start = getattr(self.method.at(self.route, self._opened.endpoint), method)
        call = start(self.request, timeout=self.left_s, **self.options)
        if not self.is_timed:
            self._opened.service.open_stream(self._opened, None)
        return call

    def closed(self, code: StatusCode | None = None, details: str = "", trailers: Any = ()) -> None:
        """Record the end of a stream or a future. ``code`` is None if the caller ended it."""
        if (started := self._opened) is None:
            pass
        elif code is None:
            self.release(started, "abandoned")
            self.is_unharmed = True
        elif code is StatusCode.DEADLINE_EXCEEDED and self.method.kind != "unary_unary":
            # A deadline is also the usual way to limit a stream that has no end.
            self.end(started, None, error=code.name)
            self.is_unharmed = True
        else:
            outcome = self._outcome_of_status(code, details, trailers)
            status = "" if outcome == "success" else code.name
            self.end(started, outcome, status, "" if outcome in FINAL_OUTCOMES else code.name)
            is_old_stream = not self.is_timed and not is_early((monotonic() - self._began_s) * 1e9)
            self.is_unharmed = outcome in FINAL_OUTCOMES or is_old_stream
        self.finish()
