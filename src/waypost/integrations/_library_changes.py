"""The warning that a client library lacks an attribute that an adapter relies on.

Only the modules whose names end in ``internals`` use a library's private attributes, and ruff
enforces this. If an attribute is missing, such a module warns and returns a safe result, so that
calls keep working without the feature.
"""

from typing import Any, Final

from waypost._base.os.safe_logging import SafeLogger

log = SafeLogger("waypost.integrations")
_warned: Final[dict[tuple[str, str], object]] = {}


def warn_of_missing(library: Any, attribute: str, consequence: str) -> None:
    """Log, once per process, that a feature is lost because ``library`` lacks ``attribute``."""
    name = library.__name__
    # ``setdefault`` is atomic, so only one thread gets its own marker back.
    marker = object()
    is_first = _warned.setdefault((name, consequence), marker) is marker
    if is_first:
        log.warning(
            "%s %s has no %s, so %s. Upgrade Waypost, or install a version of %s that Waypost's "
            "support matrix lists.",
            name,
            getattr(library, "__version__", "(unknown version)"),
            attribute,
            consequence,
            name,
        )
