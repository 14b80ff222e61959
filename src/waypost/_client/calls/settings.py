"""Combines the arguments of a ``Balancer``, the settings of a service and the defaults."""

import re
from collections.abc import Mapping
from fnmatch import translate
from math import inf
from typing import Any, Final

from waypost._base.protocol.calls.call_settings import (
    DEFAULT_MAX_ATTEMPTS,
    DEFAULT_POLICY,
    DEFAULT_WAIT_MS,
    CallSettings,
)
from waypost._client.calls.request import KeyFunction

_DEFAULTS: Final = CallSettings(
    policy=DEFAULT_POLICY, max_attempts=DEFAULT_MAX_ATTEMPTS, wait_ms=DEFAULT_WAIT_MS
)


class EffectiveSettings:
    """The settings in effect for the calls of one balancer to one service."""

    def __init__(self, arguments: Mapping[str, Any], declared: CallSettings) -> None:
        self.arguments = arguments
        self.declared = declared

        of_service = {
            name: value
            for name, value in _as_arguments(declared).items()
            if value not in (None, ())
        }
        # The service's affinity key was chosen for the service's balancing policy. If the balancer
        # overrides the policy, drop the key too.
        if "policy" in arguments:
            of_service.pop("key", None)

        values = _as_arguments(_DEFAULTS) | of_service | dict(arguments)

        # The value of each setting, under the name and in the unit of `Balancer`.
        self.values = values

        # The origin of each value, which is "balancer", "service" or "default".
        self.sources = dict.fromkeys(values, "default")

        self.sources |= dict.fromkeys(of_service, "service")
        self.sources |= dict.fromkeys(arguments, "balancer")

        self.key: str | KeyFunction | None = values["key"]
        self.max_attempts: int = values["max_attempts"]
        self.attempt_timeout_s: float = values["attempt_timeout"] or inf
        self.deadline_s: float = values["deadline"] or inf
        self.first_attempt_limit_s = min(self.attempt_timeout_s, self.deadline_s)
        self.wait_s: float = values["wait"]
        globs = values["idempotent"]
        self.idempotent = re.compile("|".join(map(translate, globs))) if globs else None
        self.server_name: str = values["server_name"] or ""


def _as_arguments(settings: CallSettings) -> dict[str, Any]:
    """Convert settings to ``Balancer`` arguments. For example, wait_ms=500 becomes wait=0.5."""
    arguments = dict[str, Any]()
    for field in settings.__struct_fields__:
        value = getattr(settings, field)
        if field.endswith("_ms") and value is not None:
            value /= 1000
        arguments[field.removesuffix("_ms")] = value

    del arguments["keep_connections"], arguments["mtls"]  # A caller cannot replace these.
    return arguments
