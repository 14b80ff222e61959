"""The code that all server patches share, and the patches of the servers without a public module.

A patch's ``install`` changes the server so that it states its address, and so that its application
gets a hook (see ``hooking``). That patch is on a function which the server looks up after it has
loaded the application, because the application may install the patch itself.
"""

from waypost.integrations._patches import SERVER_PATCHES, install_on_import


def patch_servers() -> None:
    """Patch the servers that this process has imported, and those that it will import."""
    for library, patch in SERVER_PATCHES.items():
        install_on_import(library, patch)
