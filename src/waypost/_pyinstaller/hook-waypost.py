"""Bundles the integrations that the program uses."""

from typing import Any

from waypost._pyinstaller import PACKAGE, modules_for

excludedimports = ["anyio"]  # Waypost uses it only below httpx, which imports it too.
datas = [
    (str(file), "waypost/_base/protocol") for file in PACKAGE.glob("_base/protocol/commit.txt")
]


def hook(api: Any) -> None:
    api.add_imports(*modules_for(api.module_graph))
