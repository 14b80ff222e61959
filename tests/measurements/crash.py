"""Run the crash tests and show the measurements that they print."""

import subprocess
import sys

TESTS = "tests/system/processes/test_durability.py"


def main() -> None:
    subprocess.run([sys.executable, "-m", "pytest", "-q", "-s", TESTS], check=True)


if __name__ == "__main__":
    main()
