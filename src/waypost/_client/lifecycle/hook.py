"""The hook of an application: its service name, its settings and its request meter.

The user can add a hook by wrapping one application in the code. Otherwise, Waypost patches the
server library, which adds a hook automatically, with the name that ``waypost run`` or
``waypost.instrument`` has given.
"""

import gc
from collections.abc import Callable, Iterator
from types import CellType, FunctionType
from typing import Any, Final, cast

from waypost._base.os.threads import refuse_eventlet
from waypost._client.consumer import consumer_name
from waypost._client.lifecycle.load_meter import LoadMeter
from waypost._client.lifecycle.settings import InstanceSettings, given, read_variables
from waypost._client.lifecycle.target_check import HookedService
from waypost._client.settings.defaults import FromEnvironment
from waypost.model import validate_service

# How many objects to search for hooks. That takes milliseconds, and covers dozens of layers.
_OBJECTS_MAX: Final = 5_000


class Hook:
    """The name, the settings and the meter of one application."""

    def __init__(self, name: str, options: Any, *, is_in_code: bool = True) -> None:
        """Read the environment. Raise ``Invalid`` for a malformed name or readiness port."""
        refuse_eventlet()
        validate_service(name)
        self._options = given(options)
        self._variables = FromEnvironment(read_variables)
        self.name = name
        self.settings.ready_port()  # Fail now. A background thread could only log the error.
        self.is_in_code = is_in_code
        self.meter = LoadMeter()

        # Called when a patched server starts the application.
        self.on_served: Callable[[], object] = lambda: None

        # The hook's name and address until a server starts, which then gets its own.
        self._target = self.new_target()

        consumer_name.served.append(self._target.service)

    @property
    def settings(self) -> InstanceSettings:
        return InstanceSettings(self.name, self._options, self._variables())

    def new_target(self) -> HookedService:
        """Return the name and address of one of the application's servers, for ``target_check``."""
        setting = self.settings.get
        return HookedService(validate_service(self.name), setting("host"), setting("port"))


def hooks_in(app: object) -> list[Hook]:
    """Return the hooks of an application and of those that it wraps, outermost first.

    Middleware has no standard attribute for the application that it calls, so this function follows
    every reference from one callable to another. It runs no code of the application.
    """
    objects = [app]
    seen = {id(app)}
    for value in objects:  # The list grows during this breadth-first search.
        if len(objects) >= _OBJECTS_MAX:
            break
        for other in _referents(value):
            if id(other) not in seen:
                seen.add(id(other))
                objects.append(other)

    return [cast("Hook", value) for value in objects if issubclass(type(value), Hook)]


def _referents(value: Any) -> Iterator[object]:
    """Yield the objects that a value refers to, and that may be a hook or lead to one."""
    # Test the types with ``issubclass``, because ``isinstance`` would run a lazy proxy's code.
    kind = cast("type[object]", type(value))
    if issubclass(kind, Hook):
        return

    if kind is FunctionType:
        cells = value.__closure__ or ()
        used_globals = [value.__globals__.get(name) for name in value.__code__.co_names]
        others = [*cells, *used_globals]
    else:
        others = [*gc.get_referents(value), *getattr(kind, "_waypost_hooks", ())]

    for other in others:
        other_kind = cast("type[object]", type(other))
        is_app = callable(other) and not issubclass(other_kind, type)
        if is_app or issubclass(other_kind, dict | tuple | CellType | Hook):
            yield other
