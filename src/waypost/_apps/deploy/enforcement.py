"""Waits until the instances have confirmed a change of mutual TLS, and describes the state.

A service's ``Protection`` tells three things apart. ``is_expected`` says that the file of an
instance asks for enforcement, ``setting`` is what the registry demands, and ``is_enforced`` says
that all instances have confirmed that they admit only verified callers.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from waypost._base.os.terminal import warn
from waypost._base.protocol.access.call_grants import caller_text
from waypost._base.protocol.access.mutual_tls import Protection, ProtectionRequest
from waypost._client.admin import request_protection
from waypost.errors import Unavailable
from waypost.model import ServiceName
from waypost.model._names import command_argument

# How long instances have to confirm. They poll every 2 s, and may have to change their node.
CONFIRM_S: Final = 15.0

# How long `--back` waits. It is short, because an operator may need it during an outage.
BACK_S: Final = 5.0

_LOOK_S: Final = 0.25  # The pause between two requests, which adds little to the wait.
_NAMES_MAX: Final = 10  # The number of instances that a line names. The JSON has more.


async def confirmed(
    server: str, services: Sequence[ServiceName], timeout_s: float
) -> dict[ServiceName, Protection]:
    """Return the latest states once all are confirmed, or else after the timeout.

    A service is missing from the result if no node has responded.
    """
    states = dict[ServiceName, Protection]()

    def unconfirmed() -> list[ServiceName]:
        return [name for name in services if name not in states or states[name].unconfirmed]

    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while waiting := unconfirmed():
                for service in waiting:
                    with suppress(Unavailable):  # The nodes may be electing a leader.
                        request = ProtectionRequest(service)
                        states[service] = await request_protection(server, request)

                if unconfirmed():
                    await asyncio.sleep(_LOOK_S)
    return states


def report_confirmation(service: ServiceName, state: Protection | None) -> bool:
    """Return True if a service's new enforcement is confirmed, or else print the reason."""
    see = f"'waypost mtls {command_argument(service)}'"
    if state is None:
        warn(f"The registry has not reported whether {service} is enforced. Run {see} to check.")
    elif state.unconfirmed:
        warn(
            f"Mutual TLS for {service} is set to enforced, but these instances have not confirmed "
            f"it, and may admit anyone: {_names(state.unconfirmed)}. The setting stays. Check that "
            f"they run with --mtls and reach the registry, or stop them, and then run {see}. "
            "An instance that was evicted counts for ten more minutes."
        )
    elif not state.is_enforced:
        warn(
            f"Another change has ended the enforcement of {service}. Run 'waypost audit' to see it."
        )
    return state is not None and state.is_enforced


def protection_lines(state: Protection) -> list[str]:
    """Describe the state in one line, followed by a line for each fault and each caller."""
    lines = [_summary(state)]
    if state.unconfirmed:
        risk = "admit anyone" if state.setting == "enforced" else "refuse callers"
        lines.append(
            f"Instances that have not confirmed, and may {risk}: {_names(state.unconfirmed)}."
        )
    if state.outdated:
        lines.append(f"Instances with an outdated list of callers: {_names(state.outdated)}.")
    if state.unreported:
        lines.append(f"Instances that have not reported their callers: {_names(state.unreported)}.")
    if state.open_to_neighbors:
        lines.append(
            "Instances whose own port the other programs of their machine can reach: "
            f"{_names(state.open_to_neighbors)}. Install nftables there, and deploy again."
        )
    if state.is_expected and state.setting != "enforced":
        lines.append(
            "An instance's file has mtls = \"enforced\". Run 'waypost apply' with that file."
        )

    if state.callers is None:
        lines.append("The token may not see callers and bypasses, which needs --operate.")
    else:
        lines += (caller_text(caller, state.service) for caller in state.callers)
    return lines


def _summary(state: Protection) -> str:
    if state.is_enforced:
        has_bypass = state.bypasses or state.open_to_neighbors
        mode = "enforced, with a bypass" if has_bypass else "enforced"
    elif state.unconfirmed:
        mode = f"set to {state.setting}, but not confirmed"
    else:
        mode = "not enforced, so anyone can call it"

    total = state.protected + state.unprotected
    if total:
        summary = f"{mode}. Instances with --mtls: {state.protected} of {total}."
    else:
        summary = f"{mode}. No instance is registered under this name."

    if state.bypasses:
        summary += (
            f" The program itself listens on port {', '.join(map(str, state.bypasses))}, where "
            "callers are neither seen nor refused. Close that in your firewall."
        )
    return summary


def _names(ids: Sequence[str]) -> str:
    names = ", ".join(ids[:_NAMES_MAX])
    return f"{names} and others" if len(ids) > _NAMES_MAX else names
