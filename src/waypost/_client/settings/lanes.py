"""The lane in which a process registers, and the lane with which its calls are marked.

The first of these sources decides the lane of a call:

1. A ``lane`` block.
2. The call's own ``baggage`` header.
3. The request or task that a hook is serving, or else the baggage in OpenTelemetry's context.
4. ``$WAYPOST_LANE``.

A hook must override the lane even for an unmarked request, because a server may start a request
in the context of the previous one. Uvicorn does that on a keep-alive connection.
"""

import os
import sys
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar, Token
from typing import Any, Final, NamedTuple, TypeVar

from waypost._client.settings.variables import (
    LANE_VARIABLE,
)
from waypost._protocol.calls.baggage import LANE_KEY, lane_in, with_lane
from waypost.errors import Invalid
from waypost.model import lane_name, split_lane, validate_lane, validate_service


class _Block(NamedTuple):
    lane: str


context_lane: Final = ContextVar[_Block | str | None]("waypost_lane", default=None)
"""The current ``lane`` block, or the mark of the current request, which is "" if it has none."""
_OTEL_BAGGAGE: Final = "opentelemetry.baggage"
_T = TypeVar("_T")


@contextmanager
def lane(name: str) -> Generator[None]:
    """Mark the calls that the current thread or task makes in a ``with`` block.

    A marked call goes to the service's instances in the lane, or to its ordinary instances if the
    lane has none. Asyncio tasks and ``asyncio.to_thread`` inherit the lane. For a plain thread or
    an executor, pass ``current_lane()`` to a ``lane`` block in that thread. The block replaces
    any mark in a call's own ``baggage`` header.

    Args:
        name: The lane, such as "fix-42", or "" to make unmarked calls.

    Yields:
        Nothing.

    Raises:
        Invalid: The name is not a DNS label.
    """
    token = context_lane.set(_Block(name and validate_lane(name)))
    try:
        yield
    finally:
        _reset(token)


def current_lane() -> str:
    """Return the lane with which a call is marked if it is made here.

    Returns:
        The lane of the enclosing ``lane`` block or of the request that is being served, or else
        the lane in OpenTelemetry's baggage or in ``$WAYPOST_LANE``. Without any of them, "".

    Raises:
        Invalid: ``$WAYPOST_LANE`` is not a DNS label.
    """
    return lane_or(own_lane())


def own_lane() -> str:
    """Return the lane in ``$WAYPOST_LANE``, or ""."""
    name = os.environ.get(LANE_VARIABLE, "")
    try:
        return name and validate_lane(name)
    except Invalid as error:
        raise Invalid(f"${LANE_VARIABLE} is invalid. {error}", field="lane") from None


def lane_or(default: str) -> str:
    """Return the lane of the current context, or ``default`` if the context names none."""
    if (current := context_lane.get()) is None:
        return (_traced_lane() if _OTEL_BAGGAGE in sys.modules else "") or default
    return current.lane if isinstance(current, _Block) else current or default


def may_inherit_lane() -> bool:
    """Return False if an unmarked request can save the cost of a ``LaneScope``."""
    return context_lane.get() is not None or _OTEL_BAGGAGE in sys.modules


def name_in_lane(service: str, name: str | None = None) -> str:
    """Return the name to register under, in the lane ``name`` or else in this process's lane."""
    validate_service(service)
    name = name and validate_lane(name)
    if not (named := split_lane(service)[1].lower()):
        return lane_name(service, name or own_lane())
    if name and name != named:
        raise Invalid(
            f"The name {service!r} has another lane than {name!r}. Give the lane only once.",
            field="lane",
        )
    return service


class LaneScope:
    """Applies a request's lane in ``with`` blocks, between which a thread may serve others."""

    __slots__ = ("_lane", "_token")

    def __init__(self, name: str) -> None:
        self._lane: _Block | str | None = name

    def __enter__(self) -> None:
        self._token = context_lane.set(self._lane)

    def __exit__(self, *_: object) -> None:
        self._lane = context_lane.get()  # A generator may be suspended in a ``lane`` block.
        _reset(self._token)

    def iterate(self, items: Iterable[_T]) -> Iterator[_T]:
        """Yield the items, each of which is produced in this scope."""
        with self:
            iterator = iter(items)
        while True:
            with self:
                try:
                    item = next(iterator)
                except StopIteration:
                    return
            yield item


def _reset(token: Token[_Block | str | None]) -> None:
    try:  # noqa: SIM105 - every request runs this code, and ``suppress`` is slower
        context_lane.reset(token)
    except ValueError:  # The garbage collector is closing a generator from another context.
        pass


class Mark:
    """The lane of one call, and the ``baggage`` header to send with it.

    OpenTelemetry's instrumentation may run inside a transport, where it replaces the header with
    the baggage of its own context. Use this object in a ``with`` block to put the lane there too.
    """

    __slots__ = ("_token", "baggage", "lane")

    def __init__(self, name: str, baggage: str) -> None:
        self.lane, self.baggage = name, with_lane(baggage, name)
        self._token: object = None

    def __enter__(self) -> None:
        # Without baggage of its own, OpenTelemetry leaves the header alone.
        otel = _otel_baggage()
        if otel is not None and otel.get_all() and _traced_lane() != self.lane:
            changed = otel.set_baggage(LANE_KEY, self.lane) if self.lane else None
            attach = sys.modules["opentelemetry.context"].attach
            self._token = attach(otel.remove_baggage(LANE_KEY) if changed is None else changed)

    def __exit__(self, *_: object) -> None:
        if self._token is not None:
            sys.modules["opentelemetry.context"].detach(self._token)


def mark_of(baggage: str, default: str) -> Mark | None:
    """Return the mark of a call that has this header, or None if the call needs no change."""
    current = context_lane.get()
    traced = _traced_lane() if _OTEL_BAGGAGE in sys.modules else ""
    if not (baggage or current or traced or default):
        return None
    given = lane_in(baggage)
    if isinstance(current, _Block):
        name = current.lane
    elif given and given != traced:  # Otherwise, OpenTelemetry may have written the header.
        name = given
    else:
        name = (traced if current is None else current) or default
    return Mark(name, baggage) if name or given or traced else None


def _otel_baggage() -> Any:
    """Return OpenTelemetry's baggage module, if the program has finished importing it."""
    module = sys.modules.get(_OTEL_BAGGAGE)
    return module if hasattr(module, "remove_baggage") else None


def _traced_lane() -> str:
    otel = _otel_baggage()
    value = None if otel is None else otel.get_baggage(LANE_KEY)
    return "" if value is None else lane_in(f"{LANE_KEY}={value}")
