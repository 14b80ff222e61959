"""Run the simulator with ``python -m simulator``."""

import sys

from simulator.command import simulate
from waypost._cli.main import main

if __name__ == "__main__":
    sys.exit(main(simulate, "python -m simulator"))
