"""Lets child processes inherit the file that holds the registry's connection string.

``$WAYPOST`` may have the form "@/proc/PID/fd/N", which names a private file that exists only as an
open descriptor. A child cannot open that path if it has another user, or outlives the process PID.
These patches therefore pass the descriptor itself to each child that inherits the variable.
"""

import os
from collections.abc import Mapping
from functools import wraps
from typing import Any, Final

from waypost._base.connection_files import (
    ADDRESS_VARIABLE,
    inherited_descriptor,
    retain_connection_file,
)

# The position of `close_fds` in a call of `Popen`. `env` and `pass_fds` come later.
_CLOSE_FDS_INDEX: Final = 7


def install(module: Any) -> None:
    if module is os:
        _patch_exec(module)
    elif module.__name__ == "subprocess":
        _patch_subprocess(module)
    else:
        _patch_multiprocessing(module)


def _descriptors_for(env: Mapping[str, object]) -> list[int]:
    """Return a list with the descriptor of the file in ``$WAYPOST``, or an empty list."""
    path = str(env.get(ADDRESS_VARIABLE))[1:]  # The value has the form "@PATH".
    descriptor = inherited_descriptor(path)
    return [] if descriptor is None else [descriptor]


def _patch_multiprocessing(module: Any) -> None:
    plain_spawn = module.spawnv_passfds

    @wraps(plain_spawn)
    def spawn(path: Any, args: Any, passfds: Any) -> Any:
        return plain_spawn(path, args, {*passfds, *_descriptors_for(os.environ)})

    module.spawnv_passfds = spawn


def _patch_subprocess(module: Any) -> None:
    plain_init = module.Popen.__init__

    @wraps(plain_init)
    def init(self: Any, *arguments: Any, **options: Any) -> None:
        # The options can only be read and changed if they are passed as keywords.
        uses_keywords = len(arguments) <= _CLOSE_FDS_INDEX
        if uses_keywords and options.get("close_fds", True):
            env = os.environ if options.get("env") is None else options["env"]
            options["pass_fds"] = (*options.get("pass_fds", ()), *_descriptors_for(env))
        plain_init(self, *arguments, **options)

    module.Popen.__init__ = init


def _patch_exec(module: Any) -> None:
    """Recreate the file before an ``exec`` if its descriptor has been closed.

    supervisord and 'celery --detach' close all descriptors before they start a program.
    """
    plain_execv = module.execv
    plain_execve = module.execve

    @wraps(plain_execv)
    def execv(path: Any, argv: Any) -> None:
        retain_connection_file(os.environ)
        plain_execv(path, argv)

    @wraps(plain_execve)
    def execve(path: Any, argv: Any, env: Any) -> None:
        env = dict(env)
        retain_connection_file(env)
        plain_execve(path, argv, env)

    module.execv = execv
    module.execve = execve
