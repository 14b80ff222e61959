"""The options of the server hooks, and the run-time check for misspelled keyword arguments."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TypedDict

from waypost._client.check import Check
from waypost._protocol.agents.descriptions import Description
from waypost.errors import did_you_mean
from waypost.model import Health


class ServeOptions(TypedDict, total=False):
    """Options for registering a server whose port is passed separately.

    All keys except the following are arguments of ``Registry.register``.

    Attributes:
        registry: The address or connection string of the registry. Defaults to ``$WAYPOST``.
        drain: The maximum time to wait for consumers to confirm the drain, in seconds.
        linger: How long to keep serving after the drain, in seconds.
    """

    registry: str | None
    drain: float
    linger: float
    host: str | None
    id: str | None
    weight: float | None
    zone: str
    version: str
    tags: Sequence[str]
    meta: Mapping[str, str] | None
    ports: Mapping[str, int] | None
    ttl: float
    grace: float
    health: Health
    checks: Sequence[Check] | None
    wait: float | None
    mcp: Description | None
    a2a: Description | None


class HookOptions(ServeOptions, total=False):
    """Options of the ``registered`` hooks for ASGI, WSGI, gunicorn and Celery.

    Attributes:
        port: The port to register. Defaults to the port that the server listens on.
    """

    port: int


def check_options(options: Iterable[str], known: Collection[str]) -> None:
    """Raise ``TypeError`` for an unknown keyword argument, as Python does for a plain function."""
    for name in options:
        if name not in known:
            hint = did_you_mean(name, known) or "."
            valid = ", ".join(sorted(option for option in known if not option.startswith("_")))
            raise TypeError(f"Unknown option {name!r}{hint} Use one of {valid}.")
