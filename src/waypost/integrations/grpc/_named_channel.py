"""The channel to a service, as far as it is the same for blocking and asyncio code.

A ``NamedChannel`` is the channel that the user holds. It opens an ordinary gRPC channel for each
instance that it calls, which is a subchannel in gRPC's terms. A stub gets a ``NamedMethod`` for
each RPC method, and each invocation of that method is a ``GrpcCall``.
"""

import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import grpc

from waypost._base.net.host_port import join_host_port
from waypost._base.protocol.calls.call_target import TARGET_HEADER, target_of
from waypost._base.protocol.calls.destinations import Destination, GrpcPort
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.calls.balancer import Balancer, router_of
from waypost._client.calls.call import CONNECT_S, BalancedCall
from waypost._client.calls.instance_pools import InstancePools
from waypost._client.calls.request import text_of
from waypost._client.calls.router import LITERAL, SUFFIX, candidates_of
from waypost._client.consumer.service import LiveService
from waypost.integrations._chosen_proxy import is_chosen
from waypost.integrations.grpc._internals import layers_of
from waypost.model import Instance, dotted_name, validate_service

# The polling interval while waiting for an instance to become available. Each poll only reads local
# memory, so frequent polling is cheap.
STATE_POLL_S: Final = 0.05

Options = Sequence[tuple[str, Any]]
_PORT: Final = GrpcPort()  # Asks `destination_of` for the port on which an instance serves gRPC.
_USER_AGENT: Final = "grpc.secondary_user_agent"
_BASE_OPTIONS: Final = {
    # Don't use gRPC's global subchannel pool. An instance that restarts at the same address would
    # otherwise inherit the reconnect backoff of the old connection.
    "grpc.use_local_subchannel_pool": 1,
    "grpc.max_reconnect_backoff_ms": 1_000,
}

# gRPC has one timeout for TCP, TLS and the settings of HTTP/2, and does not report their progress.
# TLS adds up to two round trips to the two of a plaintext connection.
_TLS_CONNECT_S: Final = 2 * CONNECT_S


def has_chosen_proxy(options: Options) -> bool:
    """Return True if the options of a channel name a proxy that the program has chosen."""
    named = dict(options)
    is_enabled = bool(named.get("grpc.enable_http_proxy", True))
    return is_enabled and is_chosen(text_of(named.get("grpc.http_proxy", "")))


def method_classes(base: type, api: Any) -> dict[str, Callable[..., Any]]:
    """Return a subclass of ``base`` for each kind of method.

    Libraries such as google-api-core tell streams from unary methods by their classes.
    """
    classes: dict[str, Callable[..., Any]] = {}
    for kind in ("unary_unary", "unary_stream", "stream_unary", "stream_stream"):
        name = kind.title().replace("_", "") + "MultiCallable"
        interface = getattr(api, name)  # For example, ``grpc.UnaryStreamMultiCallable``
        subclass = type(name, (base,), {})
        classes[kind] = interface.register(subclass)
    return classes


class SubChannel:
    """The gRPC channel to one instance."""

    def __init__(self, channel: Any) -> None:
        # Remove the wrappers that tracers have added. They wrap the service's channel instead.
        self.channel = layers_of(channel)[-1]
        # For each method path, the latest `NamedMethod` and gRPC's callable for it.
        self.methods: dict[object, Any] = {}


class NamedChannel:
    """A channel to a service. ``api`` is either the ``grpc`` or the ``grpc.aio`` module.

    The name that the user passes is needed in three forms:

    ==================  ===============  ==================  ==========================
    Argument            ``name``         ``host``            ``_authority``
    ==================  ===============  ==================  ==========================
    ``orders``          ``orders``       ``orders/``         ``orders``
    ``shop/orders``     ``shop/orders``  ``shop/orders/``    ``orders.service.shop.ns``
    ``orders.waypost``  ``orders``       ``orders.waypost``  ``orders.waypost``
    ==================  ===============  ==================  ==========================

    ``name`` is that of the service. ``host`` is the key under which the router finds the service,
    and its suffix tells the router that it cannot be an ordinary host. ``_authority`` is a valid
    host name, and the default name for TLS.
    """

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

        # The name of the service, without a domain such as ".waypost".
        self.name = candidates[0].service if candidates else name

        if self.name == name:  # It is a plain service name, such as "orders".
            # The key under which the router finds the service. Its suffix tells the router that it
            # cannot be an ordinary host.
            self.host = name + LITERAL
        else:  # The name is a DNS name. Replace its domain with ".waypost".
            self.host = name.rpartition(".")[0] + SUFFIX

        self.router = router_of(balancer)
        self.is_closed = False

        # The name as a valid host name, which is the default name for TLS.
        self._authority = dotted_name(name.removeprefix("/")).replace("/", ".")

        self.needs_tls = credentials is not None

        # The arguments with which each subchannel is opened
        self._sub_api = api
        self._sub_credentials = credentials
        self._sub_options = options
        self._sub_keywords = more

        self.subs = InstancePools(self._open_sub_channel)

        # The class of the callable for each kind of method. A subclass sets it.
        self.method_classes: dict[str, Callable[..., Any]]

    def _open_sub_channel(self, instance: Instance, to: Destination) -> SubChannel:
        """Open a subchannel. The user's options replace ``defaults``, but not ``overrides``."""
        target = join_host_port(to.host, to.port)
        user_options = dict(self._sub_options)

        key = "grpc.ssl_target_name_override" if to.uses_tls else "grpc.default_authority"
        defaults: dict[str, Any] = {**_BASE_OPTIONS, key: to.authority}
        defaults["grpc.enable_http_proxy"] = int(has_chosen_proxy(self._sub_options))
        if len(self._service().pool.endpoints) > 1:
            # Despite its name, this option is the connect timeout. The default is 20 seconds.
            connect_s = _TLS_CONNECT_S if to.uses_tls else CONNECT_S
            defaults["grpc.min_reconnect_backoff_ms"] = int(connect_s * 1_000)

        # The user agent tells the server which service and address the call is meant for.
        agent = user_options.get(_USER_AGENT, "")
        called = target_of(instance.service, instance.host, instance.port)
        overrides = {_USER_AGENT: f"{agent} {TARGET_HEADER}/{called}".lstrip()}

        credentials = self._sub_credentials
        if to.mutual_tls is not None:
            private_key = to.mutual_tls.certificate.key
            signed = to.mutual_tls.certificate.signed
            credentials = grpc.ssl_channel_credentials(signed.roots, private_key, signed.chain)
            overrides["grpc.ssl_target_name_override"] = to.mutual_tls.server_name

        all_options = defaults | user_options | overrides
        arguments = self._sub_keywords | {"options": list(all_options.items())}
        if not to.uses_tls:
            return SubChannel(self._sub_api.insecure_channel(target, **arguments))
        credentials = credentials or grpc.ssl_channel_credentials()
        return SubChannel(self._sub_api.secure_channel(target, credentials, **arguments))

    def sub_channel(self, call: BalancedCall[Any], endpoint: TrackedEndpoint) -> SubChannel:
        """Return the subchannel of an instance, and open it if necessary."""
        service = call.route.service
        name = call.settings.server_name
        return self.subs.of(service, endpoint, self._authority, _PORT, self.needs_tls, name)

    def _service(self) -> LiveService:
        route = self.router.routes.get(self.host)
        if not route:
            first_candidate = self.router.candidates(self.host)[0]
            route = self.router.route_to(*first_candidate)
        return route.service

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:  # noqa: ARG002
        """Return the connectivity state, which is ``READY`` if an instance can be picked."""
        if self.is_closed:
            return grpc.ChannelConnectivity.SHUTDOWN
        if self._service().pool.endpoints:
            return grpc.ChannelConnectivity.READY
        return grpc.ChannelConnectivity.TRANSIENT_FAILURE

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
    """The callable for one RPC method of a stub.

    ``codecs`` and ``more`` are the further positional and keyword arguments from the stub, such as
    its serializers. They are passed on to each subchannel.
    """

    def __init__(
        self,
        channel: NamedChannel,
        kind: str,
        path: str,
        codecs: tuple[Any, ...],
        more: dict[str, Any],
    ) -> None:
        self.channel = channel
        self.kind = kind  # gRPC's name for the request and the response, such as "unary_stream".
        self.path = path
        self.is_idempotent = bool(_declared_idempotency(path))
        self._arguments = path, codecs, more

    def at(self, call: BalancedCall[Any], endpoint: TrackedEndpoint) -> Any:
        """Return the gRPC callable that invokes this method on the given instance."""
        if self.channel.is_closed:
            raise ValueError("The channel is closed. Open a new one.")

        sub = self.channel.sub_channel(call, endpoint)
        path, codecs, more = self._arguments
        # Key the cache by method path instead of by stub. Interceptors and some programs create a
        # new stub for every call, which would make the cache grow without limit.
        made_for, method = sub.methods.get(path) or (None, None)
        if made_for is not self:
            method = getattr(sub.channel, self.kind)(path, *codecs, **more)
            sub.methods[path] = self, method
        return method


def _declared_idempotency(path: str) -> int:
    """Return the ``idempotency_level`` in the method's ``.proto`` definition, or 0."""
    pools = sys.modules.get("google.protobuf.descriptor_pool")
    if pools:
        with suppress(KeyError):
            method = pools.Default().FindMethodByName(path.lstrip("/").replace("/", "."))
            return int(method.GetOptions().idempotency_level)
    return 0
