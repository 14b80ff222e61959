"""Bundles the subcommands of the ``waypost`` command, which imports them on demand."""

from waypost._pyinstaller import PACKAGE, modules_in

_STARTUP = "integrations/_instrument/startup"

hiddenimports = modules_in("_cli") + modules_in("_compat")
datas = [(str(PACKAGE / _STARTUP / "sitecustomize.py"), f"waypost/{_STARTUP}")]
