"""Bundles the subcommands of the ``waypost`` command, which imports them on demand."""

from waypost._pyinstaller import modules_in

hiddenimports = modules_in("_cli")
