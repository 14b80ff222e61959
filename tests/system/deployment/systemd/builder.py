"""Runs one build on a machine, as a deploy does. The argument is a JSON file with its settings.

It prints each line of the output, and then the outcome.
"""

import json
import sys
from pathlib import Path

from waypost._apps.deploy.shipping import build


def main() -> None:
    settings = json.loads(Path(sys.argv[1]).read_text())
    build.end_leftover(Path("/"), settings["source"])
    running = build.Build(Path("/"), **settings)
    while True:
        state = running.poll()
        for line in state.lines:
            print(line, flush=True)
        if state.state != "running":
            print(f"{state.state}: {state.why}")
            return


if __name__ == "__main__":
    main()
