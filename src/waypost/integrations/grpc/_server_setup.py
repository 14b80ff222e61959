"""The preparation that synchronous and asyncio servers share."""

from typing import Any

from waypost.integrations._inbound.server_registration import ServerRegistration
from waypost.integrations._options import HookOptions, with_defaults
from waypost.integrations.grpc._call_meter import CallMeter, measure_servicers
from waypost.integrations.grpc._rejecter import Rejecter


def prepare(
    server: Any, name: str, options: HookOptions, load: Any = None, *, is_async: bool
) -> tuple[ServerRegistration, CallMeter | None]:
    """Make a server measure and check its calls. ``load`` is its ``LoadInterceptor``, if any."""
    meter = load._meter if load else measure_servicers(server)  # noqa: SLF001
    registration = ServerRegistration(name, meter, with_defaults(name, options), protocol="grpc")
    rejecter = load._rejecter if load else Rejecter(is_async=is_async)  # noqa: SLF001
    rejecter.name = registration.name
    server.add_generic_rpc_handlers((rejecter,))
    return registration, meter
