"""Read and raise the open-file limit of this process."""

import sys
from typing import Final
lazy import resource

# The open-file limit to assume on Windows, which has no `getrlimit`. The value is the limit of the
# Windows C runtime, which does not apply to sockets.
UNKNOWN: Final = 8192

# The open-file limit to use if the system imposes none. A very high limit can slow down child
# processes.
UNLIMITED: Final = 1 << 20


def files_max() -> int:
    if sys.platform == "win32":
        return UNKNOWN
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return UNLIMITED if soft == resource.RLIM_INFINITY else min(soft, UNLIMITED)


def raise_files_max() -> None:
    """Raise this process's open-file limit as far as the system allows."""
    if sys.platform == "win32":
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return

    wanted = UNLIMITED if hard == resource.RLIM_INFINITY else min(hard, UNLIMITED)
    # macOS reports no hard limit, but may reject more than kern.maxfilesperproc (see setrlimit(2)).
    while wanted > soft:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except ValueError, OSError:
            wanted //= 2
        else:
            return
