"""Run the C extension's tests and its fuzzer under ASan and UBSan (a stage of ``make prove``).

    python -m tests.sanitizers --seconds 60

The extension is compiled into a copy of the package, so the checkout is not changed. This needs GCC
on Linux, because Python itself is not instrumented and must preload the runtime of ASan.
"""

import argparse
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

from tests.floors import PYTEST, ROOT, run

SPEEDUPS = "waypost/_server/catalog/speedups"
FUZZER = "tests.unit.server.catalog.speedups.test_against_python"
FLAGS = (
    *("-shared", "-fPIC", "-g", "-O1", "-fno-omit-frame-pointer"),
    *("-fsanitize=address,undefined,float-cast-overflow", "-fno-sanitize-recover=all"),
)


def asan_runtime() -> Path | None:
    """Return GCC's ASan library, or None if it is not installed."""
    if not shutil.which("gcc"):
        return None
    path = Path(subprocess.check_output(["gcc", "-print-file-name=libasan.so"], text=True).strip())
    return path if path.is_absolute() else None


def main(directory: Path, runtime: Path, seconds: str) -> None:
    ignored = shutil.ignore_patterns("*.so", "*.pyc")
    shutil.copytree(ROOT / "src/waypost", directory / "waypost", ignore=ignored)
    extension = directory / SPEEDUPS / "_extension.abi3.so"
    sources = sorted(extension.parent.glob("*.c"))
    run("gcc", *FLAGS, f"-I{sysconfig.get_path('include')}", *sources, "-o", extension)
    variables = {
        "PYTHONPATH": str(directory),
        "WAYPOST_PURE": "0",
        "LD_PRELOAD": str(runtime),
        # Python's own allocator would hide the bounds of small objects from ASan.
        "PYTHONMALLOC": "malloc",
        # Python does not free all its memory at exit. A test checks the reference counts instead.
        "ASAN_OPTIONS": "detect_leaks=0",
        "UBSAN_OPTIONS": "print_stacktrace=1",
    }
    # The tests would pass without the instrumented extension, so check that it is the one in use.
    module = SPEEDUPS.replace("/", ".")
    check = f"from {module} import extension; assert extension.__file__ == {str(extension)!r}"
    run(sys.executable, "-c", check, **variables)
    # A sanitizer ends the process, so pytest must not capture its report.
    options = ("--capture=no", "-p", "no:schemathesis")
    run(sys.executable, *PYTEST, *options, "tests/unit/server/catalog/speedups", **variables)
    run(sys.executable, "-m", FUZZER, "--seconds", seconds, **variables)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", default="60", help="duration of the fuzzer")
    seconds = parser.parse_args().seconds
    if runtime := asan_runtime():
        with tempfile.TemporaryDirectory() as temporary:
            main(Path(temporary), runtime, seconds)
    else:
        print("Skipped, because the sanitizers are missing. Install GCC and its libasan.")
