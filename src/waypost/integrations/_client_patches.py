"""Patches that send requests for .waypost hosts through the adapters.

- A patch replaces a method of a class, so it also reaches existing clients and subclasses. The
  method runs for each redirect. The replacement is a plain function, which is faster than wrapt's
  wrappers, and which a tracer does not mistake for its own when it is uninstalled.
- A patch imports the adapter on the first call by name, and stores its pools in the client's
  attribute ``waypost_pools``. The pools must not refer back to the client, or dropping the client
  would not close them.
- An adapter's attempts keep their URL. A patch passes them on, because the object that sends them
  has the attribute ``waypost_is_instance``.
- A patch's own attempts go to the method that it has replaced, so a tracer sees a request once,
  whether it was installed earlier or later.
"""

from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any, Final

from waypost.integrations._patches import UnsupportedVersionError

if TYPE_CHECKING:
    from waypost._calls.balancer import Balancer

POOLS: Final = "waypost_pools"


@lru_cache(1_024)  # Every request calls this function. The size bounds memory use.
def is_service(host: str | None) -> bool:
    """Return True if a host, which may have a port, is a service's name under ".waypost"."""
    name = str(host).partition(":")[0].lower().removesuffix(".")
    if not name.endswith(".waypost"):
        return False

    from waypost._calls.service_names import candidates_of

    return bool(candidates_of(name))


@cache
def balancer_for(registry: Any) -> "Balancer":
    """Return the balancer that all patched libraries share."""
    from waypost._calls.balancer import Balancer

    return Balancer(registry, services=())


@cache
def with_method(base: Any, name: str, method: Any) -> Any:
    """Return a subclass that has the method which a patch has replaced."""
    return type(base.__name__, (base,), {name: method})


def require(library: Any, oldest: tuple[int, ...]) -> None:
    """Raise an error if a library is older than its extra in ``pyproject.toml`` allows."""
    parts = library.__version__.split(".")  # A part such as "0rc1" counts as 0.
    installed = tuple(int(part) if part.isdigit() else 0 for part in parts)
    if installed < oldest:
        name = library.__name__
        version = ".".join(map(str, oldest))
        raise UnsupportedVersionError(
            f"{name} {library.__version__} is too old to call hosts that end in .waypost. If the "
            f'program needs such calls, run: pip install "{name}>={version}"'
        )
