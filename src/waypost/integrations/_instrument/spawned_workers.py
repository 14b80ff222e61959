"""Repeats ``instrument`` in spawned workers, which skip ``if __name__ == "__main__"``."""

import pickle
from functools import partial
from typing import Any

from waypost.integrations._instrument import install_patches
from waypost.integrations._patches import automatic


def install(module: Any, name: str) -> None:
    call = _CallOnLoad(partial(install_patches, name, dict(automatic[name])))
    pickle.dumps(call)  # An option that cannot be pickled must not fail the start of a process.
    # Each new process receives a copy of this dictionary.
    module.current_process()._config["waypost"] = call


class _CallOnLoad:
    """An object that calls a function when it is unpickled."""

    def __init__(self, function: partial[None]) -> None:
        self._function = function

    def __reduce__(self) -> tuple[Any, ...]:
        return self._function, ()
