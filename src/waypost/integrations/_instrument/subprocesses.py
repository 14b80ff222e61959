"""Passes the private file in ``$WAYPOST`` to the processes that inherit the variable.

Such a process cannot open the file's path if it has another user, or outlives the file's creator.
"""

import os
from functools import wraps
from typing import Any, Final

from waypost._connection_files import (
    ADDRESS_VARIABLE,
    inherited_descriptor,
    retain_connection_file,
)

_CLOSE_FDS_INDEX: Final = 7
"""The position of ``close_fds`` in a call of ``Popen``. ``env`` and ``pass_fds`` come later."""


def install(module: Any) -> None:
    plain_init, plain_execv = module.Popen.__init__, os.execv

    @wraps(plain_init)
    def init(self: Any, *arguments: Any, **options: Any) -> None:
        if len(arguments) <= _CLOSE_FDS_INDEX and options.get("close_fds", True):
            env = os.environ if options.get("env") is None else options["env"]
            descriptor = inherited_descriptor(str(env.get(ADDRESS_VARIABLE))[1:])
            if descriptor is not None:
                options["pass_fds"] = (*options.get("pass_fds", ()), descriptor)
        plain_init(self, *arguments, **options)

    @wraps(plain_execv)
    def execv(*arguments: Any) -> Any:
        retain_connection_file()  # 'celery --detach' has closed all descriptors by now.
        plain_execv(*arguments)

    module.Popen.__init__, vars(os)["execv"] = init, execv
