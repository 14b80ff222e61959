"""Installs the server hooks and client adapters in a program that does not import them.

``waypost run`` installs the patches before the program starts. Each module that ``_patches`` lists
has a function ``install``, which runs when the program imports its library.

Every process of the program imports this package, possibly before gevent patches the standard
library. It must not import ``ssl`` or ``asyncio``, start a thread or open a connection.
"""

from collections.abc import KeysView
from typing import Any, Unpack

from waypost.integrations._client_patches import switch_patches
from waypost.integrations._patches import CLIENT_PATCHES, automatic, install_on_import, warn
from waypost.integrations._servers import patch_servers
lazy from waypost._client.lifecycle.observer import stop_signal
lazy from waypost.integrations._options import HookOptions, conceal_registry, validate_hook_options
lazy from waypost.model import validate_service

_name: str | None = None  # The first service name that was passed. A later call cannot change it.

# The options of all calls so far. The patches read them when a server starts.
_options: dict[str, Any] = {}


def instrument(name: str | None = None, **options: Unpack[HookOptions]) -> None:
    """Call hosts that end in ``.waypost`` by name, and register the server in this process.

    This function does for one process what ``waypost run`` does for a program. Call it before the
    server starts. A later call can add a name and options. If it contradicts an earlier call, it
    logs a warning and the earlier value stays. Under ``waypost run``, the options replace the
    command's, except for the name and the ports.

    Args:
        name: The service name. Without it, nothing is registered.
        **options: ``registry``, and the other options of the server hooks. See ``HookOptions``.

    Raises:
        Invalid: The service name or the value of an option is malformed.
        TypeError: An option is unknown, or needs a name.
    """
    if name is not None or options:
        conceal_registry(options)
        validate_hook_options(name, options)
        if name is not None:
            validate_service(name)
        else:
            _reject_server_options(options.keys())

    set_options = {key: value for key, value in options.items() if value is not None}
    install_patches(name, set_options)
    install_on_import("multiprocessing.process", "_instrument.spawned_workers")

    if name is not None:
        stop_signal.prepare()  # The server may run on another thread.


def arguments_so_far() -> tuple[str | None, dict[str, Any]]:
    """Return the arguments of ``install_patches`` that repeat all of its calls."""
    return _name, dict(_options)


def _reject_server_options(keys: KeysView[str]) -> None:
    """Raise ``TypeError`` for any option that has no effect without a service name."""
    unused = sorted(keys - {"registry"})
    if unused:
        raise TypeError(f"The option {unused[0]!r} describes a server. Pass its name too.")


def call_by_name_in_tests(*, is_on: bool) -> None:
    """Install the client patches, and switch them. A program that has asked for them keeps them."""
    if not _options:
        for library, patch in CLIENT_PATCHES.items():
            install_on_import(library, patch, None)
        switch_patches(is_on=is_on)


def install_patches(name: str | None, options: dict[str, Any]) -> None:
    """Install the patches for valid arguments of ``instrument``."""
    global _name  # noqa: PLW0603

    ignored: list[str] = []
    for key, value in options.items():
        # Only the version may change, because a gunicorn reload runs the configuration file again.
        if key not in _options or key == "version":
            _options[key] = value
        elif _options[key] != value:
            ignored.append(key)

    registry = _options.setdefault("registry", None)
    for library, patch in CLIENT_PATCHES.items():
        install_on_import(library, patch, registry)
    switch_patches(is_on=True, registry=registry)

    if name is not None:
        if _name is None:
            _name = name
        automatic[_name] = _options  # The server patches add a hook for this name.
        if name != _name:
            ignored.append("name")
        patch_servers()

    if ignored:
        warn(
            f"waypost.instrument() cannot change {', '.join(ignored)}. Pass the new value to the "
            "first call, and restart the process."
        )
