"""Helpers for the patches that let client libraries call hosts that end in ".waypost".

The patches follow these rules:

- A patch replaces a method of a class, so it also reaches existing clients and subclasses. The
  method is one that runs again for each redirect.
- A request goes to a proxy that the program has chosen (``_chosen_proxy``), and a
  redirect leads to a service only from a service (``_client.calls.redirects``).
- The replacement is a plain function. That is faster than a wrapper from the wrapt package, and a
  tracing library does not mistake it for its own wrapper when the tracing is uninstalled.
- A patch imports the adapter on the first call to a service. It stores the connection pools in the
  client's attribute ``waypost_pools``. The pools must not refer back to the client, or dropping the
  client would not close them.
- An attempt still has the service's URL, but must not be balanced again. A patch recognizes it by
  the attribute ``waypost_is_instance`` on the object that sends it.
- A patch sends its own attempts through the method that it has replaced. A tracing library thus
  sees each request once, whether it was installed before or after the patch.
"""

from functools import cache, lru_cache
from typing import Any, Final

from waypost.integrations._patches import UnsupportedVersionError
lazy from waypost._client.calls.balancer import Balancer
lazy from waypost._client.calls.router import candidates_of

POOLS: Final = "waypost_pools"
_is_on = True
_registry: Any = None  # For patches that the test fixture installed before the program named one.


def switch_patches(*, is_on: bool, registry: Any = None) -> None:
    """Make the installed patches act, or pass every request on. They cannot be uninstalled."""
    global _is_on, _registry  # noqa: PLW0603

    _is_on = is_on
    is_service.cache_clear()
    if registry != _registry:
        _registry = registry
        balancer_for.cache_clear()


@lru_cache(1_024)  # Every request calls this function. The size bounds memory use.
def is_service(host: str | None) -> bool:
    """Return True if a host, which may have a port, is a service's name under ".waypost"."""
    name = str(host).partition(":")[0].lower().removesuffix(".")
    if not (_is_on and name.endswith(".waypost")):
        return False

    return bool(candidates_of(name))


@cache
def balancer_for(registry: Any) -> Balancer:
    """Return the balancer that all patched libraries share."""
    return Balancer(registry or _registry, services=())


@cache
def with_method(base: Any, name: str, method: Any) -> Any:
    """Return a subclass of ``base`` with an unpatched method, for sending attempts."""
    return type(base.__name__, (base,), {name: method})


def require(library: Any, oldest: tuple[int, ...]) -> None:
    """Raise an error if a library is older than its extra in ``pyproject.toml`` allows."""
    # With lazy imports, the submodule ``__version__`` of httpx2 or requests hides the string.
    found = getattr(library.__version__, "__version__", library.__version__)
    parts = found.split(".")  # A part such as "0rc1" counts as 0.
    installed = tuple(int(part) if part.isdigit() else 0 for part in parts)
    if installed < oldest:
        name = library.__name__
        version = ".".join(map(str, oldest))
        raise UnsupportedVersionError(
            f"{name} {found} is too old to call hosts that end in .waypost. If the "
            f'program needs such calls, run: pip install "{name}>={version}"'
        )
