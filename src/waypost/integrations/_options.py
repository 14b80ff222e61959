"""The options of the server hooks, and the run-time check for misspelled keyword arguments."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, TypedDict

from waypost._base.os.concealed import conceal
from waypost._base.protocol.routing.readiness import REASONS, is_readiness_url
from waypost._client.lifecycle.settings import given, hook_key
from waypost._client.provider.check import Check, validate_checks
from waypost._client.settings.arguments import (
    validate_choice,
    validate_own_meta,
    validate_tags,
    validate_types,
)
from waypost.errors import Invalid, did_you_mean
from waypost.integrations._patches import automatic
from waypost.model import HEALTHS, Health, validate_service


class ServeOptions(TypedDict, total=False):
    """Options for registering a server whose port is passed separately.

    Attributes:
        registry: The address or connection string of the registry. Defaults to ``$WAYPOST``.
        drain: How long a stop waits for the requests in flight, in seconds. Defaults to 25, and to
            7 for a response that is streaming.
        linger: How long to keep serving after the drain, in seconds. Defaults to 0.5, or to 0 for
            the last usable instance of a service, which does not wait for consumers either.
        ready_port: A port on which to report readiness over HTTP. Defaults to
            ``$WAYPOST_READY_PORT``, or else to none.
        host: The address that consumers connect to. Defaults to ``$WAYPOST_INSTANCE_HOST``, then to
            the address that the server is bound to, and then to an address of this machine that
            the registry can reach.
        id: The instance id. The default is derived from the machine's name and the address.
        weight: The share of traffic relative to other instances, as in ``Registry.register``.
        zone: The availability zone of the instance. Defaults to ``$WAYPOST_ZONE``.
        version: The version that the instance runs. Defaults to ``$WAYPOST_VERSION``.
        tags: Labels that consumers can filter by.
        meta: Key-value pairs that consumers can read and filter by.
        ports: Additional ports by name, such as ``{"metrics": 9100}``.
        ttl: How long the instance stays registered without contact, in seconds. Defaults to 10.
        grace: How long the instance stays registered after the connection breaks, in seconds.
            Defaults to 2.
        health: The initial health state. Defaults to "passing".
        checks: Health checks for the registry to run against the instance.
        wait: How long to wait for an unreachable registry, in seconds, before logging an error and
            serving unregistered. By default, the hook keeps retrying.
    """

    registry: str | None
    drain: float
    linger: float
    ready_port: int | None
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


class HookOptions(ServeOptions, total=False):
    """Options of the ``registered`` hooks for ASGI, WSGI, aiohttp, gunicorn and Celery.

    All keys of ``waypost.grpc.ServeOptions`` are accepted too. They are
    ``registry``, ``drain``, ``linger``, ``ready_port``, and the keyword arguments of
    ``Registry.register``.

    Attributes:
        port: The port to register. Defaults to the port that the server listens on. It may belong
            to a proxy or a port mapping. Without ``waypost run``, this option is needed for a
            server whose address Waypost cannot detect.
    """

    port: int


def conceal_registry(options: ServeOptions) -> None:
    """Keep the token in a hook's own keyword arguments out of tracebacks."""
    if "registry" in options:
        options["registry"] = conceal(options["registry"])


def validate_hook_options(service: str | None, options: HookOptions) -> None:
    """Raise an error for a wrong option now, because a hook's thread could only log it."""
    reject_unknown_hook_options(service, options)

    details: dict[str, Any] = {key: value for key, value in options.items() if value is not None}
    details.pop("registry", None)
    if details.pop("drain", 0) < 0 or details.pop("linger", 0) < 0:
        raise Invalid(
            "The drain and linger options must not be negative. Pass a number of seconds, or 0.",
            field="drain",
        )

    validate_types(**details)
    validate_choice("health", details.get("health", "passing"), HEALTHS)
    validate_tags(details.get("tags", ()))
    validate_own_meta(details.get("meta"))
    checks = validate_checks(details.get("checks")) or ()
    if any(is_readiness_url(check.http) for check in checks):
        raise Invalid(REASONS["circular"], field="checks")


def effective_options(name: str, options: HookOptions) -> dict[str, Any]:
    """Validate a hook's options, and add those of ``waypost.instrument`` that it does not set."""
    validate_service(name)
    validate_hook_options(name, options)

    for service, defaults in automatic.items():
        if hook_key(service) == hook_key(name):
            return defaults | given(options)
    return given(options)


def reject_unknown_hook_options(service: str | None, options: HookOptions) -> None:
    if "mtls" in options:  # It needs a proxy, which only ``waypost run`` starts.
        raise TypeError(
            "There is no option 'mtls'. Remove it, and start the server with "
            f"'waypost run {service or 'NAME'} --mtls -- COMMAND', which also works with a hook."
        )
    reject_unknown_options(options, HookOptions.__annotations__)


def reject_unknown_options(options: Iterable[str], known: Collection[str]) -> None:
    """Raise ``TypeError`` for an unknown keyword argument, as Python does for a plain function."""
    for name in options:
        if name not in known:
            hint = did_you_mean(name, known)
            valid = ", ".join(sorted(option for option in known if not option.startswith("_")))
            raise TypeError(f"Unknown option {name!r}.{hint} Use one of {valid}.")
