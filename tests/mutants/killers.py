"""The checks that can detect (kill) a mutant: scripts, random walks, the simulator and tests.

``__main__`` runs each killer in a separate process, cheapest first, and the mutant is installed
before anything else is imported. A mutant is killed if the killer raises an exception or finds a
violation.
"""

import sys
import time

SECONDS = {"scripts": 60.0, "walk": 25.0, "member": 25.0, "simulate": 60.0}
"""The CPU time of each search. A busy machine then tries as many seeds as an idle one."""


def scripts() -> str:
    """Run all scripts. Return the first mismatch, or an empty string if there is none."""
    from tests.unit.consensus.core.scripts import SCRIPTS, parts_of, play

    for path in sorted(SCRIPTS.glob("*/*.txt")):
        folder = path.parent.name
        for engine in ("raft", "paxos") if folder == "both" else (folder,):
            text = path.read_text()
            try:
                played = play(text, engine)
            except Exception as error:
                return f"{path.stem}: {type(error).__name__}: {error}"
            for (_, output), (_, command, expected) in zip(
                played, parts_of(text, engine), strict=True
            ):
                if output != expected:
                    return f"{path.stem}: after {command.splitlines()[-1]!r}"
    return ""


def walk(until: float) -> str:
    """Run random walks of the cores until the deadline, and return the first failure."""
    from tests.unit.consensus.core.walk import run, steps_of

    seed = 0
    while time.process_time() < until:
        for engine in ("raft", "paxos"):
            try:
                run(engine, seed, steps_of(seed))
            except Exception as error:
                return f"{engine} {seed}: {type(error).__name__}: {str(error)[:120]}"
        seed += 1
    return ""


def member(until: float) -> str:
    """Run random walks across epochs until the deadline, and return the first failure."""
    from tests.unit.consensus.epochs.walk import Walk

    seed = 1
    while time.process_time() < until:
        try:
            Walk(seed).run(400)
        except Exception as error:
            return f"{seed}: {type(error).__name__}: {str(error)[:120]}"
        seed += 1
    return ""


def simulate(until: float) -> str:
    """Run simulator seeds until the deadline, and return the first failure."""
    from simulator.run import run_seed

    seed = 0
    while time.process_time() < until:
        for engine in ("raft", "paxos"):
            outcome = run_seed(seed, engine)
            if (failure := outcome.failure) is not None:
                return f"{engine} {seed}: {failure.invariant}: {failure.description[:120]}"
        seed += 1
    return ""


def tests(paths: list[str]) -> str:
    """Run pytest on the given paths. Return an empty string if all tests pass."""
    import pytest

    # Waypost is a pytest plugin, so assertion rewriting would import it from the unmodified source
    # and bypass the mutant.
    options = ["--assert=plain", "-x", "-q", "-p", "no:cacheprovider", "--no-header"]
    code = pytest.main([*options, *paths])
    return "" if code == pytest.ExitCode.OK else f"tests: {' '.join(paths)}"


def main(name: str, killer: str, seconds: float) -> str:
    """Run one killer against one mutant. The name ``none`` selects the unmodified code."""
    from .catalogue import MUTANTS
    from .patching import check_in_use, install

    mutants = [mutant for mutant in MUTANTS if mutant.name == name]
    assert mutants or name == "none", f"There is no mutant named {name}."
    for mutant in mutants:
        install(mutant)
    failure = _run_killer(killer, time.process_time() + seconds)
    for mutant in mutants:
        check_in_use(mutant)
    return failure


def _run_killer(killer: str, until: float) -> str:
    if killer == "scripts":
        return scripts()
    if killer.startswith("tests/"):
        return tests([killer])
    return {"walk": walk, "member": member, "simulate": simulate}[killer](until)


if __name__ == "__main__":
    failure = main(sys.argv[1], sys.argv[2], float(sys.argv[3]))
    print(f"\n{failure}")
    sys.exit(1 if failure else 0)
