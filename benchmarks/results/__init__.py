"""Measure the figures of RESULTS.md, and write them there, into both READMEs and into the docs.

All sections together take about 20 minutes on two idle cores. Each is written as soon as it is
done. RESULTS.md lists the programs that they need.
"""

import argparse
import datetime
import logging
import multiprocessing
import os
import platform
import re
import subprocess
import sysconfig
import time
from collections.abc import Sequence
from pathlib import Path

from benchmarks.against import ROOT
from benchmarks.results.headline import headline_pages
from benchmarks.results.sections import CHART, DOCS, RESULTS, SECTIONS, Pages
from waypost._base.os.open_files import raise_files_max


def main(arguments: Sequence[str] = ()) -> int:
    """Return 1 if a section could not be measured. A missed target is only a result."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks results", description=__doc__)
    parser.add_argument("sections", nargs="*", metavar="SECTION", help=", ".join(SECTIONS))
    parser.add_argument("--rounds", type=int, help="the default is 3 or 5, by section")
    options = parser.parse_args(arguments)
    if unknown := set(options.sections) - set(SECTIONS):
        parser.error(f"There is no section {min(unknown)!r}. Choose from {', '.join(SECTIONS)}.")
    raise_files_max()
    logging.getLogger("waypost").setLevel(logging.ERROR)  # Lost connections are expected.
    failed = []
    for name in options.sections or SECTIONS:
        print(f"\n== {name}", flush=True)
        began_s = time.monotonic()
        # A process of its own keeps a section's threads and errors away from the next section.
        process = multiprocessing.get_context("fork").Process(
            target=_measure, args=(name, options.rounds)
        )
        process.start()
        process.join()
        print(f"({name}: {time.monotonic() - began_s:.0f} s)", flush=True)
        if process.exitcode:
            failed.append(name)
    if failed:
        print(f"These sections failed, and keep their previous figures: {' '.join(failed)}")
    return 1 if failed else 0


def _measure(name: str, rounds: int | None) -> None:
    measure, default_rounds = SECTIONS[name]
    rounds = rounds or default_rounds
    date = f"{datetime.datetime.now(datetime.UTC):%Y-%m-%d}"
    commit = _commit()
    conditions = f"with {os.cpu_count()} cores and {_interpreter()}, in {rounds} rounds"

    pages = measure(rounds)
    pages[RESULTS] += f"\n\nMeasured on {date} at commit {commit}, {conditions}."
    if DOCS in pages:
        pages[DOCS] += f"\n\nMeasured on {date}, {conditions}."
    print(pages[RESULTS], flush=True)
    write(name, pages)
    write("", headline_pages((ROOT / RESULTS).read_text()))


def _commit() -> str:
    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).strip()

    # The pages that earlier sections have written do not change the build.
    is_dirty = git("status", "--porcelain", "--", "src", "benchmarks", ":!*.md", ":!*.svg")
    return git("rev-parse", "--short=8", "HEAD") + ("-dirty" if is_dirty else "")


def write(section: str, pages: Pages, root: Path = ROOT) -> None:
    """Replace the part of each page that is marked for a section, or the whole chart.

    The headline of the READMEs belongs to no section, so its ``section`` is "".
    """
    command = f"python -m benchmarks results {section}".rstrip()
    start, end = f"<!-- Written by {command}. -->", "<!-- End. -->"
    for page, text in pages.items():
        if page != CHART:
            parts = re.split(f"(?s){start}.*?{end}", (root / page).read_text())
            if len(parts) != 2:
                raise RuntimeError(f"{page} needs exactly one line '{start}'. Restore it.")
            (root / page).write_text(f"{start}\n\n{text}\n\n{end}".join(parts))
        else:
            (root / page).write_text(text)


def _interpreter() -> str:
    """Name the interpreter, with the build option that most affects its speed."""
    is_optimized = "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "")
    build = "optimized build" if is_optimized else "built without optimizations"
    return f"{platform.python_implementation()} {platform.python_version()} ({build})"
