"""Build the optional C extension, and record the Git commit in the package.

If the extension cannot be built, or with WAYPOST_PURE=1, Waypost is installed without it. All other
build settings are in pyproject.toml.
"""

import os
import sys
import sysconfig
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

FOLDER = Path("src/waypost/_server/catalog/speedups")
COMMIT_FILE = Path("waypost/_protocol/commit.txt")


def record_commit(directory: Path) -> None:
    """Write the commit into the copy of the package that is being built in ``directory``."""
    sys.path.insert(0, "src")
    from waypost._protocol.exact_version import commit_of

    if commit := commit_of(Path()):
        (directory / COMMIT_FILE).write_text(f"{commit}\n")


class BuildWithCommit(build_py):
    def run(self) -> None:
        super().run()
        # An editable install reads the commit from the checkout, so that it stays current.
        if not self.editable_mode:
            record_commit(Path(self.build_lib))


class SdistWithCommit(sdist):
    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        record_commit(Path(base_dir, "src"))


COMMANDS = {"build_py": BuildWithCommit, "sdist": SdistWithCommit}

is_wanted = os.environ.get("WAYPOST_PURE", "") in ("", "0")
# Free-threaded Python has no limited API, and the C code is not written for Windows.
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
    options = {"bdist_wheel": {"py_limited_api": "cp311"}}
    setup(cmdclass=COMMANDS, ext_modules=[extension], options=options)
else:
    setup(cmdclass=COMMANDS)
