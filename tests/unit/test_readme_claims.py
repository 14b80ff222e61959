"""Each claim in design/readme-claims.md says truthfully what runs its evidence.

These tests read the cited files as text, because ``make test`` lacks the libraries to import them.
"""

import re
from typing import NamedTuple

from tests import gate
from tests.support.paths import ROOT

CORE = "Registration, discovery, balancing, consensus and security"
"""The heading of the claims that must have a test in the gate."""
PAGE = (ROOT / "design/readme-claims.md").read_text("utf-8")
TEST = re.compile(r"`tests/([\w/.]+)(?:::(\w+))?`")
RUNNER = re.compile(r"`((?:\.ci/full|make) [\w-]+)`")


class Claim(NamedTuple):
    phrase: str
    in_gate: str
    elsewhere: str


def claims_in(text: str) -> list[Claim]:
    rows = re.findall(r'^\| "(.+)" \|(.*)\|(.*)\|$', text, re.MULTILINE)
    return [Claim(*map(str.strip, row)) for row in rows]


def stages() -> list[str]:
    (names,) = re.findall(r"^stages=\((.+)\)$", (ROOT / ".ci/full").read_text(), re.MULTILINE)
    return names.split()


def runner_of(file: str, name: str) -> str:
    """Return the first command that runs a test, or some tests of a file if ``name`` is empty."""
    path = ROOT / "tests" / file
    if path.suffix == ".txt":  # A unit test runs every script of a consensus scenario.
        assert path.exists()
        return ".ci/run"

    names = re.findall(r"^(?:async )?def (test_\w+)", path.read_text("utf-8"), re.MULTILINE)
    assert not name or name in names, f"tests/{file} has no {name}."
    markers = [gate.written_markers(path, test) for test in ([name] if name else names)]

    if any(not {"outside_gate", "prove"} & of_test for of_test in markers):
        return ".ci/run"
    if all("prove" in of_test for of_test in markers):
        return "make prove"
    if file.startswith("system/deployment/"):
        return ".ci/full deployment"
    return f".ci/full {gate.kind_of(file)}"


def test_every_claim_is_in_the_readme() -> None:
    readme = (ROOT / "README.md").read_text("utf-8")
    prose = " ".join(re.sub(r"\]\(\S+?\)|[\[`]", "", readme).split())
    claims = claims_in(PAGE)

    assert len(claims) == PAGE.count("\n| ") - PAGE.count("\n| Claim |")
    assert [claim.phrase for claim in claims if claim.phrase not in prose] == []


def test_every_claim_names_what_runs_its_evidence() -> None:
    targets = re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    known = {f"make {target}" for target in targets} | {f".ci/full {stage}" for stage in stages()}

    for claim in claims_in(PAGE):
        gate_tests = TEST.findall(claim.in_gate)
        runners = set(RUNNER.findall(claim.elsewhere))
        assert gate_tests or runners, f"Cite a test, a stage or a target for {claim.phrase!r}."
        assert runners <= known
        for file, name in gate_tests:
            assert runner_of(file, name) == ".ci/run", f"The gate lacks {file} {name}."
        for file, name in TEST.findall(claim.elsewhere):
            runner = runner_of(file, name)
            assert runner in runners, f"{runner} runs {file} {name}. Correct its row."


def test_every_core_claim_has_a_test_in_the_gate() -> None:
    section = PAGE.partition(f"\n## {CORE}\n")[2].partition("\n## ")[0]
    claims = claims_in(section)

    assert claims
    assert [claim.phrase for claim in claims if not TEST.search(claim.in_gate)] == []


def test_scheduled_workflow_runs_every_stage() -> None:
    workflow = (ROOT / ".github/workflows/full.yml").read_text()
    (scheduled,) = re.findall(r"stage: \[(.+)\]", workflow)

    assert scheduled.split(", ") == stages()
