"""Apply random faults to one deployment for a long time, and check that nothing grows."""

import json
import random
import time
from collections.abc import Iterator
from pathlib import Path

from tests.system.deployment.deployment import Deployment
from tests.system.deployment.faults import faults_for, random_pairs
from tests.system.deployment.growth import Sample, find_growth
from tests.system.deployment.hosts import wait_for
from tests.system.deployment.programs import Program
from tests.system.deployment.scenario import Result, run_scenario


def soak(d: Deployment, minutes: float, rng: random.Random) -> Iterator[Result]:
    """Yield the result of each scenario, and then that of the growth check.

    A sample is taken after each recovery, and appended to ``samples.jsonl``.
    """
    faults = [each for each in faults_for(d.engine) if not each.resets_memory]
    pairs = random_pairs(faults, rng)
    samples: list[Sample] = []
    findings: list[str] = []
    began = time.monotonic()
    while time.monotonic() - began < minutes * 60:
        result = run_scenario(d, rng.choice(pairs) if rng.random() < 0.5 else [rng.choice(faults)])
        yield result
        if result.heal_s is None:
            findings.append("The soak test ended early, because the deployment did not heal.")
            break
        samples.append(_sample(d))
        line = {"minute": round((time.monotonic() - began) / 60, 1), "after": result.name}
        with (d.directory / "samples.jsonl").open("a") as log:
            log.write(json.dumps({**line, **samples[-1]}) + "\n")
    findings += (
        f"{each.name} was restarted, which hides leaks. Set resets_memory for that fault."
        for each in _measured(d)
        if each.starts > 1
    )
    yield Result("growth", findings + find_growth(samples), str(d.directory))


def _measured(d: Deployment) -> list[Program]:
    nodes = *d.near.nodes.values(), *d.far.nodes.values()
    providers = (d.providers[name] for name in ("orders-2", "canary", "billing-1"))
    return [*nodes, *d.agents.values(), *providers, d.consumer, *d.gateway[1:]]


def _sample(d: Deployment) -> Sample:
    memory, descriptors = {}, {}
    for program in _measured(d):
        proc = Path(f"/proc/{program.process.pid}")
        resident_kib = int((proc / "status").read_text().partition("VmRSS:")[2].split()[0])
        memory[program.name] = round(resident_kib / 1024, 1)
        descriptors[program.name] = len(list((proc / "fd").iterdir()))
    # Faults move clients from one node to another, so only the sum is constant.
    descriptors["nodes"] = sum(descriptors.pop(node.name) for node in d.near.nodes.values())
    identities = wait_for(lambda: d.near.api("identities"), "a node lists identities")["identities"]
    return {
        "memory_mib": memory,
        "descriptors": descriptors,
        "tokens": {"near": sum(each["tokens"] for each in identities)},
        "identities": {"near": len(identities)},
    }
