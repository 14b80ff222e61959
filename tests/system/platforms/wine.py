"""Run ``test_laptop.py`` on a Windows CPython under Wine. Arguments are passed on to pytest.

The first run builds the environment in ``.cache/wine``. It needs micromamba, and the Debian
packages wine, wine64 and binutils-mingw-w64-x86-64. Every run needs root. Wine uses Linux's TCP
stack and file system, so a run does not test those of Windows.
"""

import os
import shutil
import subprocess
import sys
import threading
from pathlib import Path

from tests.support.namespaces import private_loopback
from tests.support.paths import ROOT

VERSION = "3.15"
HOME = ROOT / ".cache/wine" / VERSION
PYTHON = HOME / "python"
PROGRAMS = ("micromamba", "wine", "x86_64-w64-mingw32-ld")
ENV = os.environ | {
    "WINEPREFIX": str(HOME / "prefix"),
    "WINEDEBUG": "-all",
    "WINEDLLOVERRIDES": "mscoree=;mshtml=;winedbg.exe=d",  # no dialogs
    "WINEPATH": f"Z:{PYTHON};Z:{PYTHON}/Library/bin",
    "PYTHONPATH": f"Z:{ROOT}/src",
}
LAUNCHER = """
import sysconfig
from pip._vendor.distlib.scripts import ScriptMaker
ScriptMaker(None, sysconfig.get_path("scripts")).make("uvicorn = uvicorn.main:main")
"""
"""Writes the README's uvicorn.exe as pip does, because uv writes scripts for Linux."""


def run(*command: str | Path) -> None:
    subprocess.run(command, cwd=HOME, env=ENV, stdin=subprocess.DEVNULL, check=True)


def build() -> None:
    """Install the Windows CPython and create a Wine prefix that can run it."""
    shutil.rmtree(HOME, ignore_errors=True)
    HOME.mkdir(parents=True)
    conda = ("--platform", "win-64", "--channel", "conda-forge", f"python={VERSION}")
    run("micromamba", "create", "--quiet", "--yes", "--prefix", PYTHON, *conda)
    run("wineboot", "--init")
    run("wine", "winecfg", "-v", "win10")
    # Wine 8 lacks a function that this optional module needs.
    (PYTHON / "DLLs/_wmi.pyd").unlink(missing_ok=True)
    # Wine 8 also lacks a library that Rust extensions such as cryptography need for one function.
    library = HOME / "prefix/drive_c/windows/system32/bcryptprimitives.dll"
    if not library.exists():
        (HOME / "random.def").write_text("EXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
        run("x86_64-w64-mingw32-as", os.devnull, "-o", "empty.o")
        run("x86_64-w64-mingw32-ld", "--shared", "-e", "0", "empty.o", "random.def", "-o", library)
    run("wineserver", "--wait")
    (HOME / "built").touch()


def install() -> None:
    """Install the Windows wheels. pip would choose the dependencies for Linux, so use uv."""
    run(
        *(sys.executable, "-m", "uv", "pip", "install", "--quiet"),
        *("--python-platform", "x86_64-pc-windows-msvc", "--python-version", VERSION),
        *("--target", PYTHON / "Lib/site-packages", "--constraint", ROOT / "requirements/dev.txt"),
        *("--requirement", ROOT / "pyproject.toml", "--extra", "server"),
        *("--group", f"{ROOT}/pyproject.toml:laptop"),
    )


def copy_output(process: subprocess.Popen[bytes]) -> None:
    while chunk := process.stdout.read1():
        os.write(sys.stdout.fileno(), chunk)


def run_tests() -> int:
    """Run the tests, and return pytest's exit code."""
    tests = ("tests/system/platforms/test_laptop.py", "-p", "no:cacheprovider", *sys.argv[1:])
    command = ["wine", str(PYTHON / "python.exe"), "-u", "-m", "pytest", *tests]
    # Start Wine's services first, or they would keep the pipe below open.
    # The server prints its remaining objects when it is killed.
    subprocess.run(["wineserver", "--persistent"], env=ENV, stderr=subprocess.DEVNULL, check=True)
    try:
        run("wineboot")
        # The Windows CPython fails to start if a standard stream is a file of Linux.
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE}
        launcher = [*command[:2], "-c", LAUNCHER]
        subprocess.run(launcher, env=ENV, stderr=subprocess.STDOUT, check=True, **streams)
        pytest = subprocess.Popen(command, cwd=ROOT, env=ENV, stderr=subprocess.STDOUT, **streams)
        # After a timeout, pytest exits without stopping its programs, which keep the pipe open.
        threading.Thread(target=copy_output, args=[pytest]).start()
        return pytest.wait()
    finally:
        run("wineserver", "--kill")  # This ends only the processes of this prefix.


def main() -> int:
    if missing := [name for name in PROGRAMS if not shutil.which(name)]:
        sys.exit(f"Cannot find {', '.join(missing)}. See .ci/packages.sh for the packages.")
    if not (HOME / "built").exists():
        build()
    install()

    # 'waypost run' lists the sockets of a starting program. If the machine has a few hundred other
    # connections, that takes Wine 8 so long that the program's imports stall for minutes.
    with private_loopback():
        return run_tests()


if __name__ == "__main__":
    sys.exit(main())
