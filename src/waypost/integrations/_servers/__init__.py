"""The code that all server patches share, and the patches of the servers without a public module.

A patch's ``install`` wraps the server's start. The wrapper creates a ``hooking.ObservedRun``, which
gives the application its hooks, and states the server's addresses once it listens. The wrapper is
on a function which the server looks up after it has loaded the application, because the application
may install the patch itself.

A *declared hook* is written in the application's code, as with ``waypost.asgi.registered``. An
automatic one is added when a server starts.
"""

from waypost.integrations._patches import SERVER_PATCHES, install_on_import


def patch_servers() -> None:
    """Patch the servers that this process has imported, and those that it will import."""
    for library, patch in SERVER_PATCHES.items():
        install_on_import(library, patch)
