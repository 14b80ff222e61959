"""Installs the server hooks and client adapters in a program that does not import them.

``waypost run`` calls ``instrument`` before the program starts. Each module in ``clients`` and
``servers`` has a function ``install``, which runs when the program imports its library. Those
modules only connect a library to the existing adapter or hook.
"""

from typing import TYPE_CHECKING, Unpack

from waypost.integrations._instrument import clients, servers
from waypost.integrations._instrument.patches import install_on_import

if TYPE_CHECKING:
    from waypost.integrations._options import HookOptions


def instrument(name: str | None = None, **options: "Unpack[HookOptions]") -> None:
    """Call hosts that end in ``.waypost`` by name, and register the server in this process.

    Args:
        name: The service name. Without it, nothing is registered.
        **options: ``registry``, and the other options of the server hooks. See ``HookOptions``.
    """
    for library, patch in clients.PATCHES.items():
        install_on_import(library, f"{clients.__name__}.{patch}", options.get("registry"))
    if name is not None:
        for library, patch in servers.PATCHES.items():
            install_on_import(library, f"{servers.__name__}.{patch}", name, options)
