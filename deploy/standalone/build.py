"""Fill a directory with everything that ``waypost run`` needs in an image without Python.

The directory gets this interpreter with its standard library, its loader and its shared libraries.
Their paths are written into the binaries, because the program under ``waypost run`` would inherit a
variable such as ``$LD_LIBRARY_PATH``. The directory therefore works only at its original path.

Usage: build.py DIRECTORY PIP_ARGUMENT...
"""

import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

UNUSED = (
    *("__pycache__", "site-packages", "config-*", "ensurepip", "pydoc_data", "idlelib", "turtle*"),
    *("test", "_test*", "*tkinter*", "*curses*", "*dbm*", "*sqlite3*", "readline.*", "nis.*"),
)
"""These parts of the standard library are large, or need further shared libraries."""
NOTICES = ("usr/share/doc/*/copyright", "usr/share/common-licenses/*", "var/lib/dpkg/status")
"""The licenses and versions of Debian's libraries. Python and the wheels include their licenses."""


def run(*command: str | Path, check: bool = True) -> str:
    """Run a command, and return its output."""
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=check).stdout.strip()


def copy(source: Path, target: Path) -> None:
    """Copy a file, and create the directories above it."""
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, target)


def libraries_of(binary: Path, loader: Path) -> set[Path]:
    """Return the shared libraries that a binary needs, directly or indirectly."""
    # musl's loader lists them too, but then fails because a module uses the interpreter's symbols.
    listing = run(loader, "--list", binary, check="musl" not in loader.name)
    return set(map(Path, re.findall(r"=> (/\S+)", listing)))


def build(directory: Path, pip_arguments: list[str]) -> None:
    """Copy Python, install the packages, and write the ``waypost`` command."""
    own_python, own_stdlib = Path(sys.executable).resolve(), Path(sysconfig.get_path("stdlib"))
    python, lib = directory / "bin/python", directory / sys.platlibdir
    stdlib = lib / own_stdlib.name
    copy(own_python, python)
    shutil.copytree(own_stdlib, stdlib, ignore=shutil.ignore_patterns(*UNUSED))
    # A binary may find its libraries by a relative path, so the loader must inspect the original.
    modules = [own_stdlib / path.relative_to(stdlib) for path in stdlib.rglob("*.so")]
    packages = stdlib / "site-packages"
    run("pip", "install", "--no-compile", "--target", packages, *pip_arguments)

    loader = Path(run("patchelf", "--print-interpreter", python))
    libraries = {loader}
    for binary in (own_python, *modules, *packages.rglob("*.so")):
        libraries |= libraries_of(binary, loader)
    for library in libraries:
        copy(library, lib / library.name)
    # Unlike RUNPATH, the interpreter's RPATH takes precedence over $LD_LIBRARY_PATH, and it applies
    # to every library that has no search path of its own.
    for binary in (*lib.glob("*.so.*"), *lib.rglob("*.so")):
        if run("patchelf", "--print-rpath", binary):
            run("patchelf", "--remove-rpath", binary)
    run("patchelf", "--force-rpath", "--set-rpath", lib, python)
    run("patchelf", "--set-interpreter", lib / loader.name, python)

    # Python cannot cache bytecode on a read-only root, and some image builders reset timestamps.
    run(python, "-IB", "-m", "compileall", "-q", "--invalidation-mode=unchecked-hash", stdlib)
    for pattern in NOTICES:
        for notice in Path("/").glob(pattern):
            copy(notice, directory / "licenses" / notice.parent.name / notice.name)

    # With -I, the interpreter ignores variables that are meant for another Python.
    command = directory / "waypost"
    command.write_text(f"#!{python} -I\n{Path(__file__).with_name('launcher.py').read_text()}")
    command.chmod(0o755)
    run(command, "--version")


if __name__ == "__main__":
    build(Path(sys.argv[1]), sys.argv[2:])
