"""The texts that explain why an enforced service refuses a caller."""

from waypost._base.protocol.access.identities import OPERATOR
from waypost._base.protocol.access.mutual_tls import SeenCaller
from waypost._base.protocol.access.trust_rules import rule_name_of
from waypost._base.protocol.durations import format_time_left
from waypost.model import ServiceName
from waypost.model._names import command_argument


def how_to_grant(identity: str, service: ServiceName) -> str:
    """Return an instruction, without a period, that lets an identity call a service."""
    option = f"--calls {command_argument(service)}"
    if rule := rule_name_of(identity):
        return f"add {option} to the trust rule {rule}"
    if identity == OPERATOR:
        return f"use a token from 'waypost allow NAME {option} --no-register'"
    return f"run 'waypost allow {identity} --add {option}'"


def caller_text(caller: SeenCaller, service: ServiceName) -> str:
    """Describe a caller on one line."""
    when = f"{format_time_left(caller.ago_s * 1000)} ago" if caller.ago_s >= 60 else "just now"
    text = f"{caller.name}, {caller.verdict}, {when}"
    if caller.verdict == "revoked":
        return f"{text} (if this caller is legitimate, give it a current token)"
    if caller.verdict == "no grant":
        return f"{text} ({how_to_grant(caller.name, service)})"
    return text
