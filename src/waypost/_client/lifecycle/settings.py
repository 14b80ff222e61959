"""The settings of an instance, from options and variables, and their defaults.

Both the registrar and a hook can have settings. The options "drain" and "linger" give the times for
the three steps of a drain: ``confirm_s``, ``linger_s``, and ``requests_s`` or ``stream_s``.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from waypost._base.connection_files import ADDRESS_VARIABLE
from waypost._base.os.concealed import conceal, reveal
from waypost._client.lifecycle.sockets import Listening
from waypost._client.settings.variables import (
    HOST_VARIABLE,
    NAMESPACE_VARIABLE,
    READY_PORT_VARIABLE,
    REGISTER_VARIABLE,
    VERSION_VARIABLE,
    ZONE_VARIABLE,
    is_on,
)
from waypost.errors import Invalid
from waypost.model._limits import META_PAIRS_MAX

# How long a stop waits for requests, which is most of the 30 s that Kubernetes allows.
DRAIN_S: Final = 25.0
# How long a stop waits for a stream, which may never end. Docker allows a stop 10 s.
STREAM_S: Final = 7.0
# How long a stop waits for consumers to confirm the drain. Only one that hangs needs so long.
CONFIRM_S: Final = 5.0
# How long a server keeps serving after the drain, for the requests that are in transit.
LINGER_S: Final = 0.5
# How long a server may take to start without a warning. Most need far less time.
WARN_S: Final = 10.0
# How often to poll for the end of a start or a handover. A longer interval would delay both.
LOOK_S: Final = 0.025
# How long a worker or its event loop may be too busy to respond. Few requests take longer.
BLOCKED_S: Final = 60.0

STARTING: Final = "{} has not finished starting. If that lasts, see its log."
# The metadata key that lists a program's other ports, if the registered one was a guess.
OTHER_PORTS_KEY: Final = "other_ports"

_VARIABLES: Final = {
    "host": HOST_VARIABLE,
    "namespace": NAMESPACE_VARIABLE,
    "ready_port": READY_PORT_VARIABLE,
    "registry": ADDRESS_VARIABLE,
    "version": VERSION_VARIABLE,
    "zone": ZONE_VARIABLE,
}
# The settings that are not arguments of `Registry.register`.
_LIFECYCLE_KEYS: Final = ("drain", "linger", "namespace", "ready_port", "registers", "registry")


def read_variables() -> dict[str, Any]:
    """Return the settings in this process's environment, under the names of their options."""
    values: dict[str, Any] = {key: os.environ.get(name) for key, name in _VARIABLES.items()}
    values = given(values)
    if not is_on(REGISTER_VARIABLE):
        values["registers"] = False
    return values


def given(options: Mapping[str, Any]) -> dict[str, Any]:
    """Drop the options without a value, as in ``version=os.environ.get("VERSION")``."""
    values = {key: value for key, value in options.items() if value not in (None, "")}
    if "registry" in values:
        values["registry"] = conceal(_with_absolute_path(reveal(values["registry"])))
    return values


def _with_absolute_path(registry: str) -> str:
    """Make "@FILE" valid for a registrar that has another directory."""
    if not str(registry).startswith("@"):
        return registry
    path = Path(registry[1:].strip())
    return f"@{path.absolute()}"


def hook_key(name: str) -> str:
    """Return the form of a name by which a hook and its registrar find each other."""
    return name.lower()


class InstanceSettings(NamedTuple):
    """The options and the variables that describe an instance.

    An option takes precedence over a variable. The keys are those of ``HookOptions``.
    """

    name: str
    options: dict[str, Any]
    variables: dict[str, Any]

    # The tags that the server adds, such as the queues of a Celery worker.
    own_tags: tuple[str, ...] = ()

    own_meta: dict[str, str] | None = None

    def get(self, key: str, default: Any = None) -> Any:
        return self.options.get(key, self.variables.get(key, default))

    def with_hook(self, hook: InstanceSettings) -> InstanceSettings:
        """Combine these settings, which are the registrar's, with those of a hook.

        The hook's settings win, except for the options "port" and "ready_port", and for $WAYPOST.
        """
        # Keep the registrar's ports, because they describe this deployment, such as a proxy's port.
        options = self.options | hook.options | _only(self.options, "port", "ready_port")
        # Keep the registrar's $WAYPOST, because the program's may name a file that disappears
        # with one of its workers.
        variables = self.variables | hook.variables | _only(self.variables, "registry")
        return hook._replace(name=self.name, options=options, variables=variables)

    def ready_port(self) -> int | None:
        """Return the readiness port, if any. Raise ``Invalid`` if it cannot work."""
        if (value := self.get("ready_port")) is None:
            return None

        is_port = str(value).isdecimal() and 0 < int(value) < 65536
        if not is_port or int(value) == self.get("port"):
            raise Invalid(
                f"The readiness port cannot be {value!r}. Use a number from 1 to 65535 that is "
                "not a port of the application.",
                field="ready_port",
            )

        checked_urls = [f"{check.http}/" for check in self.get("checks", ())]
        if any(f":{value}/" in url for url in checked_urls):
            raise Invalid(
                "A health check requests the readiness port, which waits for that check. Point "
                "the check at the application's own path, such as /health.",
                field="checks",
            )
        return int(value)

    def linger_s(self, *, is_last: bool = False) -> float:
        """Return how long the server keeps serving after the drain.

        By default, the last instance does not linger, because calls fail until it is replaced.
        """
        return float(self.get("linger", 0 if is_last else LINGER_S))

    @property
    def confirm_s(self) -> float:
        return float(min(self.get("drain", DRAIN_S), CONFIRM_S))

    @property
    def requests_s(self) -> float:
        """How long a stop waits for requests, from its beginning."""
        return float(self.get("drain", DRAIN_S)) + self.linger_s()

    @property
    def stream_s(self) -> float:
        """How long a stop waits for a stream, including a linger that the user has set."""
        return float(self.get("drain", STREAM_S) + self.get("linger", 0))

    def advertised(self, listening: Listening) -> tuple[str | None, int]:
        """Return the address for consumers. Without a host, the client chooses one."""
        port = self.get("port", listening.port)
        is_behind_proxy = listening.is_private and port != listening.port
        default_host = listening.host if listening.host and not is_behind_proxy else None
        return self.get("host", default_host), port

    def arguments(self, listening: Listening, other_ports: tuple[int, ...]) -> dict[str, Any]:
        """Return the keyword arguments of ``Registry.register``."""
        meta: dict[str, str] = {**(self.own_meta or {}), **self.get("meta", {})}

        # Consumers take the scheme from the first key that is present: "scheme", "protocol", or
        # "kind", which the framework Kratos uses. A detected protocol must not hide a "kind".
        if listening.is_tls:
            meta.setdefault("scheme", "https")
        elif listening.protocol and "kind" not in meta and len(meta) < META_PAIRS_MAX:
            # Unlike "scheme", this key does not rule out TLS, which a hook cannot always detect.
            meta.setdefault("protocol", listening.protocol)
        if other_ports and len(meta) < META_PAIRS_MAX:
            meta[OTHER_PORTS_KEY] = ",".join(map(str, other_ports))

        host, port = self.advertised(listening)
        values = {"version": ""} | self.variables | self.options
        values |= {"service": self.name, "host": host, "port": port, "meta": meta}
        values["tags"] = [*self.get("tags", ()), *self.own_tags]
        return {key: value for key, value in values.items() if key not in _LIFECYCLE_KEYS}


def _only(values: dict[str, Any], *keys: str) -> dict[str, Any]:
    return {key: values[key] for key in keys if key in values}
