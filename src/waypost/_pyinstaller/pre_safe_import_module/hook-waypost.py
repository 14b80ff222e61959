"""Declares short names such as ``waypost.httpx``, for which PyInstaller would find no file."""

from typing import Any

from waypost._pyinstaller import modules_in


def pre_safe_import_module(api: Any) -> None:
    for module in modules_in("integrations"):
        if module.startswith("waypost.integrations.") and "._" not in module:
            api.add_alias_module(module, module.replace(".integrations", ""))
