"""The hooks that tell PyInstaller about Waypost's lazy imports and data files.

PyInstaller follows ``import`` statements, so it cannot see that ``waypost.httpx`` loads a module.
Bundling every integration would also bundle every installed client library. The hooks therefore
search the program's bytecode for the names of the integrations.

PyInstaller finds this package through the entry point ``pyinstaller40``, and runs ``hook-NAME.py``
if the program imports the module ``NAME``.
"""

from collections.abc import Iterator
from pathlib import Path
from types import CodeType
from typing import Any, Final, cast

import waypost
from waypost.integrations._patches import CLIENT_PATCHES, SERVER_PATCHES

PACKAGE: Final = Path(__file__).parents[1]
_INTEGRATIONS: Final[tuple[str, ...]] = vars(waypost)["_INTEGRATIONS"]
# These integrations import no library, so bundling them costs almost nothing.
_WITHOUT_LIBRARY: Final = {"asgi", "celery", "gunicorn", "wsgi"}


def hook_directories() -> list[str]:
    """Return the directories that contain hooks. PyInstaller calls this function."""
    return [str(Path(__file__).parent)]


def modules_in(package: str) -> list[str]:
    """Return all Python modules below a package of Waypost, without importing them."""
    files = PACKAGE.joinpath(package).rglob("*.py")
    paths = (file.relative_to(PACKAGE.parent).with_suffix("") for file in files)
    return sorted(".".join(path.parts).removesuffix(".__init__") for path in paths)


def modules_for(graph: Any) -> list[str]:
    """Return the lazily imported modules that the program in a PyInstaller module graph needs."""
    modules, words = _scan(graph)

    # Also bundle an integration if its library is bundled, because its name may be computed.
    wanted = _WITHOUT_LIBRARY | words | modules
    needed = [f"waypost.integrations.{name}" for name in _INTEGRATIONS if name in wanted]

    # Both tables map a module of a library to the integration that patches it.
    patches = dict(SERVER_PATCHES)
    if "instrument" in words:
        patches |= CLIENT_PATCHES
    needed += [f"waypost.integrations.{patches[name]}" for name in patches if name in modules]

    # Some public functions and classes import further modules when they are used.
    if "instrument" in words:
        needed.append("waypost.integrations._instrument.spawned_workers")
    if "ServiceConsumer" in words:
        needed.append("httpx2")
    if {"ServiceRegistry", "embedded"} <= words:
        needed.append("waypost._server")
    return needed


def _scan(graph: Any) -> tuple[set[str], set[str]]:
    """Return the names of the program's modules, and the words in those that mention Waypost."""
    modules: set[str] = set()
    words: set[str] = set()
    for node in graph.iter_graph():
        if not isinstance(node.code, CodeType) or node.identifier.partition(".")[0] == "waypost":
            continue
        modules.add(node.identifier)
        module_words = set(_words_in(node.code))
        if "waypost" in module_words:
            words |= module_words

    return modules, words


def _words_in(value: object) -> Iterator[str]:
    """Yield the dot-separated parts of the names and strings in a code object or a constant."""
    if isinstance(value, str):
        yield from value.split(".")
    elif isinstance(value, CodeType):
        yield from _words_in(value.co_names + value.co_consts)
    elif isinstance(value, tuple):  # The names of keyword arguments are stored like this.
        for item in cast("tuple[object, ...]", value):
            yield from _words_in(item)
