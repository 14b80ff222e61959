"""Apply faults to a deployment with every feature, and compare its consumers with a control."""

import argparse
import contextlib
import math
import random
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path

import msgspec

from tests.support.namespaces import start_in_namespace
from tests.system.deployment.faults import FAULTS, faults_for, random_pairs
from tests.system.deployment.gateway import install_traefik
from tests.system.deployment.job import Job
from tests.system.deployment.scenario import Result, name_of

_COMMAND = "python -m tests.system.deployment"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the scenarios or the soak test, print a table, and return the exit code."""
    options = _parse(arguments)
    if options.logs is not None:
        options.logs.mkdir(parents=True, exist_ok=True)
    logs = Path(
        tempfile.mkdtemp(prefix=f"deployment-{options.engine}-", dir=options.logs)
    ).resolve()
    print(f"Seed {options.seed}, engine {options.engine}, logs in {logs}", flush=True)
    if not options.quick:
        install_traefik()
    results = _run(_plan(options, logs), logs)
    report = _report(results)
    print(report)
    (logs / "results.txt").write_text(f"Seed {options.seed}\n{report}\n")
    return 1 if any(result.findings for result in results) else 0


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        _COMMAND, description=__doc__, epilog=f"The faults are {', '.join(FAULTS)}."
    )
    add = parser.add_argument
    add("scenarios", nargs="*", metavar="FAULT[+FAULT]", help="the faults of one scenario")
    add("--engine", choices=("raft", "etcd"), default="raft")
    add("--quick", action="store_true", help="omit Traefik, and check neither reports nor logs")
    add("--singles", action="store_true", help="run every fault alone")
    add("--pairs", type=int, default=0, metavar="N", help="run N random pairs of faults")
    add("--soak", type=float, default=0, metavar="MINUTES", help="check one deployment for leaks")
    add("--seed", type=int, default=random.randrange(10**6), help="selects the random faults")
    add("--jobs", type=int, default=1, metavar="N", help="run N deployments at the same time")
    add("--logs", type=Path, metavar="DIR", help="the parent of the directory for the logs")
    options = parser.parse_args(arguments)
    known = {each.name for each in faults_for(options.engine)}
    if unknown := {name for each in options.scenarios for name in each.split("+")} - known:
        parser.error(f"The engine has no fault {', '.join(sorted(unknown))}. See --help.")
    if min(options.pairs, options.soak, options.jobs - 1) < 0:
        parser.error("A number is too small. Use positive numbers.")
    if bool(options.soak) == bool(options.scenarios or options.singles or options.pairs):
        parser.error("Pass either --soak, or any of --singles, --pairs and FAULT.")
    if shutil.which("nft") is None:
        parser.error("Cannot find nft. Install nftables.")
    if not (options.quick or shutil.which("traefik") or shutil.which("micromamba")):
        parser.error("Cannot find traefik. Install it or micromamba, or pass --quick.")
    return options


def _plan(options: argparse.Namespace, logs: Path) -> list[Job]:
    if options.soak:
        return [
            Job(options.engine, str(logs / "soak"), options.quick, [], options.soak, options.seed)
        ]
    faults = faults_for(options.engine)
    scenarios = [*options.scenarios, *(each.name for each in faults if options.singles)]
    scenarios += map(name_of, random_pairs(faults, random.Random(options.seed))[: options.pairs])
    return [
        Job(
            options.engine,
            str(logs / f"job-{index + 1}"),
            options.quick,
            scenarios[index :: options.jobs],
        )
        for index in range(min(options.jobs, len(scenarios)))
    ]


def _run(jobs: Sequence[Job], logs: Path) -> list[Result]:
    results: list[Result] = []
    with contextlib.ExitStack() as stack:
        processes = [
            stack.enter_context(
                start_in_namespace(Job.__module__, msgspec.json.encode(job).decode())
            )
            for job in jobs
        ]
        for process in processes:
            code, output, _ = process.wait(math.inf)
            results += msgspec.json.Decoder(Result).decode_lines(output)
            if code:
                results.append(Result("job", [f"The job exited with code {code}."], str(logs)))
    return results


def _report(results: Sequence[Result]) -> str:
    width = max(len(result.name) for result in results) + 2
    lines = [f"\n{'FAULTS':{width}}  RESULT  CALLS  FAILED  TO CANARY  HEALED IN"]
    for each in results:
        healed = "-" if each.heal_s is None else f"{each.heal_s:.0f} s"
        lines.append(
            f"{each.name:{width}}  {'FAILED' if each.findings else 'passed'}  {each.calls:5}  "
            f"{each.failed:6}  {each.canary_calls:9}  {healed:>9}"
        )
    failures = [each for each in results if each.findings]
    for each in failures:
        lines += [
            f"\n{each.name} (logs in {each.logs})",
            *(f"    {text}" for text in each.findings),
        ]
    return "\n".join([*lines, f"\n{len(results) - len(failures)} of {len(results)} passed."])
