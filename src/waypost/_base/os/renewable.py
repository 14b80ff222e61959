"""Keeps a value, such as a TLS context, up to date with the files from which it is loaded."""

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from waypost._base.os.safe_logging import SafeLogger

log: Final = SafeLogger("waypost")


class Renewable[T]:
    """The result of ``load``, which is called again whenever one of the files has changed.

    A renewal replaces the files one after another, and may write them in place. ``load`` must
    raise an exception for such an incomplete state, so that the previous value stays in use.
    """

    def __init__(self, files: Iterable[str | None], load: Callable[[], T]) -> None:
        """Store the arguments. Empty entries of ``files`` stand for options that are not set."""
        self._files = [Path(file) for file in files if file]
        self._load = load
        # The versions of the files at the last successful load, and its result.
        self._loaded: tuple[object, T] | None = None
        self._reported: object = None  # The versions of the files at the last warning.

    def current(self) -> T:
        """Return the newest usable value. If there has never been one, raise ``load``'s error."""
        # Look before loading, so that a write during the load counts as another change.
        versions = [_version_of(file) for file in self._files]
        if self._loaded is None:
            self._loaded = versions, self._load()
        elif versions != self._loaded[0]:
            try:
                self._loaded = versions, self._load()
            except Exception as error:  # noqa: BLE001 - each loader has its own exceptions
                if versions != self._reported:
                    names = ", ".join(map(str, self._files))
                    log.warning("Keeping the previous contents of %s. %s", names, error)
                self._reported = versions
            else:
                if self._reported is not None:
                    log.warning("Loaded the new contents of %s.", ", ".join(map(str, self._files)))
                self._reported = None
        return self._loaded[1]


def _version_of(file: Path) -> tuple[int, ...] | None:
    """Return a value that changes with the content, or None if the file cannot be read again."""
    try:
        status = file.stat()
        is_regular = file.is_file()
    except OSError:
        return None
    if not is_regular:  # A second read of a pipe would block, or return nothing.
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
