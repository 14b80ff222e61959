"""All uses of the private attributes of gRPC's channels and servers, and of its core."""

import gc
import time
from math import inf
from typing import Any, Final

import grpc

from waypost.integrations._library_changes import warn_of_missing

CONNECTING: Final = grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING
# gRPC's core reports a state as a number, which is the first item of the enum member's value.
_CORE_CONNECTING: Final = [state.value[0] for state in CONNECTING]
_CORE_FAILED: Final = grpc.ChannelConnectivity.TRANSIENT_FAILURE.value[0]
# The two values for the argument of the core's ``check_connectivity_state``.
_ONLY_READ: Final = False
_TRY_TO_CONNECT: Final = True
# The longest wait in gRPC's core, which cannot be interrupted by Ctrl-C or the caller's limit.
_WATCH_S: Final = 0.05


def _attribute_of_inner(channel: object) -> str | None:
    """Return the name of the attribute with a wrapper's inner channel, or None for no wrapper."""
    # Each tracer has its own wrapper class, so search by type instead of by name.
    attributes: dict[str, object] = vars(channel)
    inner = (name for name, value in attributes.items() if isinstance(value, grpc.Channel))
    return next(inner, None)


def layers_of(channel: Any) -> list[Any]:
    """Return a blocking channel's interceptor wrappers, followed by the channel inside them."""
    name = _attribute_of_inner(channel)
    return [channel] if name is None else [channel, *layers_of(getattr(channel, name))]


def replace_inner(wrapper: Any, channel: grpc.Channel) -> None:
    """Make an interceptor wrapper from ``layers_of`` pass its calls to ``channel``."""
    vars(wrapper)[_attribute_of_inner(wrapper)] = channel


def expose_interceptors(channel: Any, interceptors: list[Any]) -> None:
    """Give an asyncio channel the list to which the clients of Google's GAPIC generator append."""
    channel._unary_unary_interceptors = interceptors


def _state_functions(channel: Any) -> tuple[Any, Any] | None:
    """Return the functions that read and await the state of a blocking channel, or None.

    The first function also starts to connect if its argument is True. The public alternative,
    ``subscribe``, would start a thread.
    """
    try:
        core = channel._channel
        return core.check_connectivity_state, core.watch_connectivity_state
    except AttributeError as error:
        warn_of_missing(
            grpc,
            f"Channel.{error.name}",
            "a blocking gRPC call to an unreachable instance is retried only if it is unary and "
            "idempotent",
        )
        return None


def is_disconnected(channel: Any) -> bool:
    """Return True if a channel is known to have failed to connect."""
    if isinstance(channel, grpc.aio.Channel):
        return channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE
    functions = _state_functions(channel)
    if functions is None:
        return False
    check, _ = functions
    return bool(check(_ONLY_READ) == _CORE_FAILED)


def is_connecting(channel: Any) -> bool:
    """Return True if a channel is known to have neither connected nor failed yet."""
    if isinstance(channel, grpc.aio.Channel):
        return channel.get_state() in CONNECTING
    functions = _state_functions(channel)
    if functions is None:
        return False
    check, _ = functions
    return check(_ONLY_READ) in _CORE_CONNECTING


def fails_to_connect(channel: Any, timeout_s: float | None) -> bool:
    """Wait for a blocking channel to connect, and return True if that is known to have failed.

    A timeout is not a failure, because the channel may still connect.
    """
    functions = _state_functions(channel)
    if functions is None:
        return False

    check, watch = functions
    ends_s = time.time() + (inf if timeout_s is None else timeout_s)
    state = check(_TRY_TO_CONNECT)
    while state in _CORE_CONNECTING and time.time() < ends_s:
        watch(state, time.time() + _WATCH_S)
        state = check(_TRY_TO_CONNECT)
    return bool(state == _CORE_FAILED)


def handlers_of(server: Any) -> tuple[list[Any], dict[str, Any]] | None:
    """Return a server's own list of generic handlers and its table of methods, or None."""
    try:
        if not isinstance(server, grpc.aio.Server):
            state = server._state
            return state.generic_handlers, state.registered_method_handlers

        # The fields of an asyncio server have no names outside of Cython, so find them by type. It
        # must have one list and one dictionary. Otherwise, unpacking raises ValueError.
        fields: list[Any] = gc.get_referents(vars(server)["_server"])
        lists: list[list[Any]] = [field for field in fields if type(field) is list]
        tables: list[dict[str, Any]] = [field for field in fields if type(field) is dict]
        (generic,) = lists
        (registered,) = tables

        are_handlers = all(hasattr(handler, "service") for handler in generic)
        are_methods = all(hasattr(method, "unary_unary") for method in registered.values())
        if are_handlers and are_methods:
            return generic, registered
    except AttributeError, KeyError, ValueError:
        pass

    warn_of_missing(
        grpc, "known list of handlers", "a server reports its calls only with a LoadInterceptor"
    )
    return None
