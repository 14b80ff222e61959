"""The messages between the observers and the registrar. Each is one line of JSON.

An observer sends its ``State`` first, and again after each change. It responds to each ``Poll``
with a ``Report``. The registrar polls often only while there are requests, so an idle observer
sends ``Active`` when the next one begins.
"""

from collections.abc import Mapping
from numbers import Real
from typing import Any, Final, Literal, NamedTuple, cast

import msgspec

from waypost._base.os.concealed import reveal
from waypost._base.protocol.reports.attempt_keys import AttemptKey, RouteKey
from waypost._client.lifecycle.settings import InstanceSettings
from waypost._client.lifecycle.sockets import Listening
from waypost.model import LoadReport

# An application that is only "imported" may be served by a server that has no patch.
Phase = Literal["imported", "starting", "serving"]


class InFlight(NamedTuple):
    """A request that has not ended. The times are in seconds."""

    age_s: float
    stream_s: float | None = None  # The time since the response began, or None if it has not begun.


class State(msgspec.Struct, tag=True):
    """A worker's description of itself and of its server."""

    pid: int
    settings: InstanceSettings
    phase: Phase
    library: str = ""

    # The server's addresses. While it is starting, they are those that it is configured with.
    addresses: tuple[Listening, ...] = ()

    is_in_code: bool = False
    why_unable: str = ""  # Why the worker cannot serve requests, or "" if it can.


class Report(msgspec.Struct, tag=True):
    """A worker's measurements since its previous report."""

    # The load since the previous report, or None if the worker was idle.
    load: LoadReport | None = None

    counts: list[tuple[AttemptKey, int]] = []
    routes: list[tuple[RouteKey, int]] = []
    requests: list[InFlight] | None = None
    has_websockets: bool = False


class Active(msgspec.Struct, tag=True):
    """An idle worker's notice that it has received a request."""


class Poll(msgspec.Struct):
    """The registrar's request for a ``Report``."""

    # The full name, host and port, or None unless this server is the registered one.
    instance: tuple[str, str, int] | None

    # Whether the registrar knows the namespace in that full name for certain.
    is_name_certain: bool = False

    is_stopping: bool = False  # Whether the report must list the requests in flight.


def _plain(value: Any) -> object:
    """Convert the value of an option to a type that JSON has."""
    if isinstance(value, str):
        return str(reveal(value))
    if isinstance(value, Real):
        return float(value)
    return dict(cast("Any", value)) if isinstance(value, Mapping) else list(value)


def encode(message: State | Report | Active | Poll) -> bytes:
    return msgspec.json.encode(message, enc_hook=_plain) + b"\n"


decode_poll: Final = msgspec.json.Decoder(Poll).decode
decode_observation: Final = msgspec.json.Decoder(State | Report | Active).decode
