"""Tests for the units that ``waypost deploy`` writes. Later releases of Waypost must read them."""

from pathlib import Path

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import database, job, service, timer

HEADER = "# Written by 'waypost deploy', which replaces and deletes this file.\n[Unit]\n"
SERVICE = """\
Description=api r1 of shop
X-Waypost={"source":"shop","program":"api","version":"r1","ports":[20000]}
Wants=network-online.target
After=network-online.target waypost.service
StartLimitIntervalSec=0
PartOf=shop-api.target

[Service]
Type=exec
Restart=always
RestartSec=2
SuccessExitStatus=143
User=shop-api
WorkingDirectory=/srv/r1
ExecStart=/python/python -P -m waypost run --file /srv/r1/services.toml --version r1 \
--id m1-r1-1 --confirmation /m1/etc/waypost-deploy/shop/api@r1.json api
SyslogIdentifier=shop-api
LoadCredential=waypost:/m1/var/lib/waypost-deploy/shop/api.token
Environment=WAYPOST=@/run/credentials/%n/waypost
Environment=PATH=/srv/r1/.venv/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin\
:/python
Environment=USER=shop-api
Environment=HOME=/var/cache/shop-api
Environment=CACHE_DIRECTORY=/var/cache/shop-api
Environment=PYTHONUNBUFFERED=1
Environment=UV_NO_SYNC=1
Environment=YARN_ENABLE_GLOBAL_CACHE=false
Environment=pnpm_config_verify_deps_before_run=false
Environment=pnpm_config_pm_on_fail=ignore
Environment=PORT=20000
BindReadOnlyPaths=/m1/var/lib/waypost-deploy/shop/api@r1.toml:/srv/r1/services.toml
BindReadOnlyPaths=/m1/var/lib/waypost-deploy/shop/api@r1.env:/srv/r1/.env
OOMPolicy=continue
KillMode=mixed
TimeoutStopSec=30
TimeoutStopFailureMode=abort
TimeoutAbortSec=3
CacheDirectory=shop-api
CacheDirectoryMode=0700
LimitNOFILE=65536
NoNewPrivileges=yes
RestrictSUIDSGID=yes
PrivateTmp=yes
TemporaryFileSystem=/dev/shm:mode=1777,nosuid
ProtectSystem=strict
ProtectHome=read-only
ProtectProc=invisible
"""
TARGET = """\
Description=api r1 of shop
X-Waypost={"source":"shop","program":"api","version":"r1","accepted":{"kind":"service",\
"version":"r1","folder":"/srv/r1","replicas":2,"has_data":false,"is_scheduled":false,\
"prerequisites":["db"],"revision":0,"build":"1.0.0","job_key":"","machine":"m1"}}
Wants=shop-api@r1-1.service
Wants=shop-api@r1-2.service

[Install]
WantedBy=multi-user.target
"""
TIMER = """\
Description=report r1 of shop
X-Waypost={"source":"shop","program":"report","version":"r1"}
PartOf=shop-report.target

[Timer]
OnCalendar=03:00
AccuracySec=1s
Persistent=yes
"""


def test_service_has_a_confined_unit(fleet: Fleet) -> None:
    fleet.release("r1", service("api"), env="A=1")

    assert fleet.deploy("r1")

    assert fleet.m1.text("shop-api@*") == HEADER + SERVICE


def test_target_records_the_accepted_version(fleet: Fleet) -> None:
    fleet.install("r1", service("api", replicas=2, calls=["db"]) + database("m2"))

    link = fleet.m1.units / "multi-user.target.wants/shop-api.target"
    assert link.readlink() == Path("/etc/systemd/system/shop-api.target")
    assert fleet.m1.text("shop-api.target") == HEADER + TARGET


def test_scheduled_job_has_a_timer(fleet: Fleet) -> None:
    fleet.install("r1", timer("report"))

    assert fleet.m1.text("*.timer") == HEADER + TIMER
    assert fleet.m1.values("*.target", "Wants") == ["shop-report@r1-1.timer"]
    assert fleet.m1.values("*.service", "X-Waypost") == [
        '{"source":"shop","program":"report","version":"r1","runs_to_end":true}'
    ]
    assert fleet.m1.values("*.service", "Type") == ["oneshot"]
    assert fleet.m1.values("*.service", "RemainAfterExit") == ["no"]
    assert fleet.m1.values("*.service", "PartOf") == []
    assert fleet.m1.values("*.service", "Restart") == []
    assert fleet.m1.values("*.service", "ExecStart")[-5:] == [
        "--version",
        "r1",
        "--confirmation",
        "/m1/etc/waypost-deploy/shop/report@r1.json",
        "report",
    ]


def test_job_remembers_its_success(fleet: Fleet) -> None:
    fleet.release("r1", job("migrate"), migrate="slow")
    fleet.after["start migrate r1 m1"] = fleet.kill

    assert not fleet.deploy("r1")

    assert fleet.m1.values("*.service", "RemainAfterExit") == ["yes"]
    run = "/m1/var/lib/waypost-deploy/shop/runs/shop-migrate@r1-1.service"
    assert fleet.m1.values("*.service", "ExecStartPost") == [
        *("-+/bin/mv", f"{run}.pending", f"{run}.succeeded"),
        *("-+/bin/sync", "--file-system", f"{run}.succeeded"),
    ]


def test_trial_does_not_restart_and_falls_back_to_its_rival(fleet: Fleet) -> None:
    fleet.install("r1", database())
    fleet.release("r2", database(version="8"))
    fleet.after["start db 8 m1"] = fleet.m1.disconnect

    assert not fleet.deploy("r2")

    assert fleet.m1.values("shop-db@8*", "Restart") == ["no"]
    for key in "After", "Conflicts", "OnFailure":
        assert fleet.m1.values("shop-db@8*", key)[-1] == "shop-db@7-1.service"


def test_accepted_unit_has_no_rivals(fleet: Fleet) -> None:
    fleet.install("r1", database())

    fleet.install("r2", database(version="8"))

    assert "shop-db@7" not in fleet.m1.text("*.service")
    assert fleet.m1.values("*.service", "After") == ["network-online.target", "waypost.service"]


def test_program_with_data_has_a_state_folder(fleet: Fleet) -> None:
    fleet.install("r1", database())

    variables = fleet.m1.values("*.service", "Environment")
    assert {"HOME=/var/lib/shop-db", "STATE_DIRECTORY=/var/lib/shop-db"} <= set(variables)
    assert fleet.m1.values("*.service", "StateDirectory") == ["shop-db"]
    assert fleet.m1.values("*.service", "StateDirectoryMode") == ["0700"]
    assert len(fleet.m1.values("*.service", "BindReadOnlyPaths")) == 1


def test_only_programs_without_data_are_ordered_after_a_database(fleet: Fleet) -> None:
    store = service("store", data=True, version="1", calls=["db"])

    fleet.install("r1", database() + store + service("api") + timer("report", calls=["api", "db"]))

    assert fleet.m1.values("shop-report@*.service", "After")[2:] == ["shop-db.target"]
    assert fleet.m1.values("shop-store@*", "After")[2:] == []


@pytest.mark.parametrize(("port", "capabilities"), [(1023, ["CAP_NET_BIND_SERVICE"]), (1024, [])])
def test_only_a_low_port_needs_a_capability(
    fleet: Fleet, port: int, capabilities: list[str]
) -> None:
    fleet.install("r1", service("api", ready_port=port))

    assert fleet.m1.values("*.service", "AmbientCapabilities") == capabilities


def test_fixed_port_is_passed_to_the_program(fleet: Fleet) -> None:
    fleet.install("r1", service("api", port=8000, ready_port=8001))

    assert fleet.m1.values("*.service", "Environment")[-1] == "PORT=8000"


def test_replicas_get_ports_that_nothing_else_has(fleet: Fleet) -> None:
    mark = 'X-Waypost={"source":"blog","program":"api","ports":[20001]}\n'
    (fleet.m1.units / "blog-api@1.service").write_text(HEADER + mark)
    fleet.m1.busy_ports = {20000}

    fleet.install("r1", service("api", replicas=2))

    assert fleet.m1.values("shop-*-1.service", "Environment")[-1] == "PORT=20002"
    assert fleet.m1.values("shop-*-2.service", "Environment")[-1] == "PORT=20003"
    assert (fleet.m1.units / "blog-api@1.service").exists()


def test_deploy_fails_without_a_free_port(fleet: Fleet) -> None:
    fleet.release("r1", service("api"))
    fleet.m1.busy_ports = set(range(20_000, 30_000))

    assert not fleet.deploy("r1")

    assert fleet.output[0].startswith("Warning: The ports 20000 to 29999 are all in use.")


def test_service_with_mutual_tls_gets_a_second_port(fleet: Fleet) -> None:
    fleet.install("r1", service("api", mtls_port=0) + 'services.api.mtls = "enforced"')

    assert fleet.m1.values("shop-*.service", "ExecStart")[-3:] == ["--mtls-port", "20001", "api"]
    assert fleet.m1.values("shop-*.service", "Environment")[-1] == "PORT=20000"
    assert fleet.registry.requests["check"] == [({"api": []}, [])]


def test_files_that_waypost_has_not_written_are_kept(fleet: Fleet) -> None:
    mark = 'X-Waypost={"source":"shop","program":"api"}\n'
    (fleet.m1.units / "copy.service").write_text(mark)
    (fleet.m1.units / "copy.service.bak").write_text(HEADER + mark)
    (fleet.m1.units / "folder.service").mkdir()
    (fleet.m1.units / "latin.service").write_bytes(b"\xff")
    before = set(fleet.m1.units.iterdir())

    fleet.install("r1", service("api"))

    assert before <= set(fleet.m1.units.iterdir())


def test_removed_program_leaves_no_file(fleet: Fleet) -> None:
    fleet.install("r1", timer("report"))
    (unit,) = fleet.m1.units.glob("*.timer")
    stamp = fleet.m1.root / f"var/lib/systemd/timers/stamp-{unit.name}"
    stamp.parent.mkdir(parents=True)
    stamp.touch()

    fleet.install("r2", timer("mail", "m2"))

    assert fleet.m1.files == ["format", "key", "manifests", "record.json", "report.owner"]
    assert not list(fleet.m1.root.glob("etc/waypost-deploy/shop/*"))
    assert fleet.m1.loaded == {}
    assert not stamp.exists()
    assert "systemctl stop -- shop-report.target" in fleet.m1.operations


def test_program_without_its_token_can_be_removed(fleet: Fleet) -> None:
    fleet.install("r1", timer("report"))
    (fleet.m1.private / "report.token").unlink()

    fleet.install("r2", timer("mail"))

    assert fleet.running["m1"] == ["mail r2"]


def test_units_of_a_removed_program_are_gone_before_the_file_is_applied(fleet: Fleet) -> None:
    fleet.install("r1", timer("report"))
    units = list[Path]()
    fleet.after["apply"] = lambda: units.extend(fleet.m1.units.glob("shop-*"))

    fleet.install("r2", timer("mail", "m2"))

    assert units == []


@pytest.mark.parametrize(
    ("calls", "awaited"),
    [(["api", "paused", "foreign"], "api"), (["*"], "api,web"), (["paused"], None)],
)
def test_scheduled_job_awaits_the_running_services_that_it_calls(
    fleet: Fleet, calls: list[str], awaited: str | None
) -> None:
    services = service("api") + service("web") + service("paused", replicas="$N")
    fleet.release("r1", services + timer("report", calls=calls), env="N=0")

    assert fleet.deploy("r1")

    words = fleet.m1.values("shop-report@*.service", "Environment")
    variables = dict(word.split("=", 1) for word in words)
    assert variables.get("_WAYPOST_AWAITED") == awaited
