"""Build the optional C extension. All other build settings are in pyproject.toml.

If it cannot be built, or with WAYPOST_PURE=1, Waypost is installed without it.
"""

import os
import sys
import sysconfig
from pathlib import Path

from setuptools import Extension, setup

FOLDER = Path("src/waypost/_server/catalog/speedups")

is_wanted = os.environ.get("WAYPOST_PURE", "") in ("", "0")
# Free-threaded Python has no limited API, and Windows runs only the client, which needs no C code.
is_supported = not sysconfig.get_config_var("Py_GIL_DISABLED") and sys.platform != "win32"

if is_wanted and is_supported:
    extension = Extension(
        "waypost._server.catalog.speedups._extension",
        sources=sorted(map(str, FOLDER.glob("*.c"))),
        depends=sorted(map(str, FOLDER.glob("*.h"))),
        extra_compile_args=["-O3", "-Wall", "-Wextra", "-fvisibility=hidden"],
        py_limited_api=True,
        optional=True,
    )
    setup(ext_modules=[extension], options={"bdist_wheel": {"py_limited_api": "cp311"}})
else:
    setup()
