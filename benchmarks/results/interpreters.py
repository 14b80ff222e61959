"""Name the interpreter of a measurement, with the build option that most affects its speed."""

import subprocess
import sys

_DESCRIBE = """
import platform, sysconfig
is_optimized = "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "")
build = "optimized build" if is_optimized else "built without optimizations"
print(f"{platform.python_implementation()} {platform.python_version()} ({build})")
"""


def interpreter(python: str = sys.executable) -> str:
    """Return a description such as "CPython 3.15.1 (optimized build)"."""
    return subprocess.check_output([python, "-c", _DESCRIBE], text=True).strip()
