"""Repeats ``instrument`` in spawned workers, which skip ``if __name__ == "__main__"``.

That covers the start methods "spawn" and "forkserver" of ``multiprocessing``.
"""

import pickle
from typing import Any

from waypost.integrations._instrument import arguments_so_far, install_patches
from waypost.integrations._patches import warn


def install(module: Any) -> None:
    # Each new process receives a copy of this dictionary.
    module.current_process()._config["waypost"] = _Instrumentation()


class _Instrumentation:
    """An object that instruments the process in which it is unpickled."""

    def __reduce__(self) -> tuple[Any, ...]:
        name, options = arguments_so_far()
        try:
            pickle.dumps(options)
        except Exception as error:  # noqa: BLE001  (it must not fail the start of a process)
            warn(
                f"A new process registers no server, because an option cannot be pickled "
                f"({error}). Call waypost.instrument() in that process."
            )
            return _instrument_worker, (None, {"registry": options["registry"]})
        return _instrument_worker, (name, options)


def _instrument_worker(name: str | None, options: dict[str, Any]) -> _Instrumentation:
    install_patches(name, options)
    return _Instrumentation()  # The worker passes this on to its own workers.
