"""Add the Git commit and waypost.pth to the package. All other settings are in pyproject.toml."""

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

# pip reads requires-python only after this script, in which the source would raise a SyntaxError.
if sys.version_info < (3, 15):  # noqa: UP036
    sys.exit(f"Waypost needs Python 3.15 or later, but this is Python {sys.version.split()[0]}.")

COMMIT_FILE = Path("waypost/_base/protocol/commit.txt")


def record_commit(directory: Path) -> None:
    """Write the commit into the copy of the package that is being built in ``directory``."""
    sys.path.insert(0, "src")
    from waypost._base.protocol.exact_version import commit_of

    if commit := commit_of(Path()):
        (directory / COMMIT_FILE).write_text(f"{commit}\n")


class BuildWithCommit(build_py):
    def run(self) -> None:
        super().run()
        # An editable install reads the commit from the checkout, so that it stays current.
        if not self.editable_mode:
            record_commit(Path(self.build_lib))
        # An editable wheel omits the build directory.
        wheel = self.get_finalized_command("install").install_lib
        self.copy_file("src/waypost.pth", wheel if self.editable_mode else self.build_lib)


class SdistWithCommit(sdist):
    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        record_commit(Path(base_dir, "src"))


# Setuptools never deletes a file from build/, so a wheel would contain the modules of every commit
# that was built in this clone. Emptying that directory first would not protect the build of an
# older commit, as in a rollback.
with TemporaryDirectory() as build_base:
    setup(
        cmdclass={"build_py": BuildWithCommit, "sdist": SdistWithCommit},
        options={"build": {"build_base": build_base}},
    )
