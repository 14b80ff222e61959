"""Tests for a machine without a node that lies in its survey, as a compromised one could."""

import msgspec
import pytest
from msgspec.structs import replace

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import may_run, record_of, started
from tests.unit.apps.deploy.tables import database, job, service
from waypost._apps.deploy.manifests import Comparison
from waypost._apps.deploy.messages import TEXT_CHARS_MAX, AcceptedVersion, Beginning, Survey
from waypost._apps.deploy.on_machine.machine import Machine
from waypost._base.protocol.native.applications import ApplicationRecord, Confirmation
from waypost.errors import Invalid, Rejected

HIGH_NUMBER = 1 << 60
"""A deploy's number that would outrank all real ones."""
CLAIM = AcceptedVersion(
    kind="job",
    version="r1-000000",
    folder="/srv/r1",
    replicas=1,
    has_data=False,
    is_scheduled=False,
    prerequisites=(),
    job_key="version 1",
)


@pytest.mark.parametrize("machines", ["m1", "all"])
def test_false_success_skips_no_job_of_another_machine(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, machines: str
) -> None:
    _lie(fleet, monkeypatch, accepted={"migrate": CLAIM})

    fleet.install("r1", job("migrate", machines, version="1"))

    assert "start migrate 1 m1" in fleet.events


def test_false_success_skips_no_job_of_a_later_release(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        _lie(fleet, patch, accepted={"migrate": CLAIM})
        fleet.install("r1", job("migrate", "m2", version="0"))

    fleet.install("r2", job("migrate", "m1", version="1"))

    assert started(fleet) == ["migrate"]


def test_version_of_a_job_is_that_of_the_lead(fleet: Fleet) -> None:
    folder = fleet.release("r1", job("migrate", "m2", version="$STEP"))
    fleet.m1.on_survey = lambda: (folder / ".env").write_text("STEP=1")
    fleet.m2.on_survey = lambda: (folder / ".env").write_text("STEP=2")

    with pytest.raises(Invalid, match="m2: The version of migrate differs"):
        fleet.deploy("r1")


def test_false_change_restarts_no_data_elsewhere(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet.install("r1", database())
    _lie(fleet, monkeypatch, comparison=Comparison(0, "app.py"), damaged=("db",))

    assert fleet.deploy("r1", anyway=True)

    assert fleet.events == ["apply"]


@pytest.mark.parametrize("field", ["version", "folder", "build"])
def test_long_text_cannot_push_releases_out_of_the_record(field: str) -> None:
    claim = replace(CLAIM, **{field: "x" * (TEXT_CHARS_MAX + 1)})

    with pytest.raises(msgspec.ValidationError, match=field):
        msgspec.convert(msgspec.to_builtins(claim), AcceptedVersion)


def test_false_copy_is_ignored(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet.install("r1", service("api"))
    copy = ApplicationRecord(
        source="shop",
        deploy=HIGH_NUMBER,
        completed=HIGH_NUMBER,
        successes={"migrate": {"version 1": ("m1",)}},
    )
    _lie(
        fleet,
        monkeypatch,
        record_copy=copy,
        version_key="guess",
        node_proof="guess",
        time_ms=HIGH_NUMBER,
    )

    fleet.install("r1", service("api") + job("migrate", version="1"))

    assert started(fleet) == ["migrate"]
    assert may_run(fleet.m1, "api")
    assert record_of(fleet).deploy < HIGH_NUMBER
    assert "record.json" not in fleet.m2.files


def test_false_confirmation_stops_no_program(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet.install("r1", service("api"))
    claim = replace(CLAIM, kind="service", job_key="")
    own = Confirmation(
        source="shop", program="api", machine="m2", version="", deploy=HIGH_NUMBER, record_id="bad"
    )
    _lie(fleet, monkeypatch, accepted={"api": claim}, confirmations={"api": own})

    assert fleet.deploy("r1")

    assert fleet.events == ["apply"]
    assert may_run(fleet.m1, "api")
    assert record_of(fleet).programs["api"].machines.keys() == {"m1"}
    assert ("api", "m1") in fleet.registry.tokens


def test_false_file_removes_no_program(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet.install("r1", service("api"))
    _lie(fleet, monkeypatch, specs={}, folder="/srv/other")

    assert fleet.deploy("r1")

    assert fleet.events == ["apply"]


def test_machine_must_report_its_programs(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet.release("r1", job("migrate", "all"))
    _lie(fleet, monkeypatch, local={})

    with pytest.raises(Rejected, match="m2: The machine has not reported migrate"):
        fleet.deploy("r1")


def _lie(fleet: Fleet, monkeypatch: pytest.MonkeyPatch, **fields: object) -> None:
    """Replace some fields in the surveys of m2, which then confirms none of its programs."""
    honest_survey = Machine.survey
    honest_begin = Machine.begin

    def survey(machine: Machine, _members: tuple[str, ...] = ()) -> Survey:
        truth = honest_survey(machine)
        return replace(truth, **fields) if fleet.current is fleet.m2 else truth

    def begin(machine: Machine, beginning: Beginning) -> dict[str, str]:
        if fleet.current is fleet.m2:
            beginning = replace(beginning, staying=())
        return honest_begin(machine, beginning)

    monkeypatch.setattr(Machine, "survey", survey)
    monkeypatch.setattr(Machine, "begin", begin)
