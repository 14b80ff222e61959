"""Tests for the requests that a deploy sends to a real registry.

The services have a namespace, so the name of a program, such as "eu.api", differs from the name of
its service. Only the tests of mutual TLS use a secured node, which takes longer to start.
"""

import asyncio
import hmac
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

import waypost
from tests.support import applications
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import connection_string_for
from tests.support.waiting import wait_until
from waypost._apps.deploy import enforcement
from waypost._apps.deploy.messages import ActiveRun, Outcome, Verdict
from waypost._apps.deploy.on_machine import registry_client as entry_client
from waypost._apps.deploy.on_machine.registry_client import DeployRegistry
from waypost._apps.deploy.on_machine.survey import ReleaseFolder
from waypost._apps.file.files import read_configuration
from waypost._apps.run.runs import Recorder
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import (
    Apply,
    Attach,
    Deregister,
    DrainHost,
    OperatorValues,
    Override,
    PutCheck,
    PutIdentity,
    RecordRun,
    ReportCheck,
)
from waypost._base.protocol.native.configuration import ConfigurationRequest, ConfigurationResult
from waypost._base.protocol.native.programs import holder_name, singleton_key
from waypost._base.protocol.versions import V3
from waypost._client.admin import request_configuration
from waypost._client.keys.lock_attempt import LockAttempt
from waypost._client.registry import core_of
from waypost.errors import Invalid, Rejected, Unavailable

pytestmark = [pytest.mark.virtual_time, pytest.mark.grants("admin")]
FIRST = """
services."eu/api" = { min_instances = 2, run = { command = "a", calls = ["eu/db"] } }
services."eu/db".run.command = "a"
jobs."eu/migrate".command = "a"
"""
SECOND = """
services."eu/api" = { min_instances = 3, run = { command = "a", calls = ["eu/ads"] } }
services."eu/ads".run.command = "a"
jobs."eu/migrate".command = "a"
identities.ann.admin = true
"""
ENFORCED = 'services."eu/api" = { min_instances = 3, mtls = "enforced", run.command = "a" }'

DRAINED = Verdict("accepted", "It is drained, so it only had to pass its checks.")


def _registry(
    address: str, folder: Path, text: str, source: str = "shop", **env_file: str
) -> DeployRegistry:
    """Return the deploy's view of the registry, for a release whose file has the text."""
    file = folder / "services.toml"
    file.write_text(f'source = "{source}"\n{text}')
    configuration = read_configuration(file, "", env_file)
    services = {name.replace("/", "."): name for name in configuration.programs}
    return DeployRegistry(
        address, ReleaseFolder(folder, text, configuration, {}, services, {}, env_file, folder)
    )


class _Shop:
    """An application that is deployed to a node."""

    def __init__(self, server: LocalServer, address: str, folder: Path) -> None:
        self.server = server
        self.address = address
        self.folder = folder

    def registry(self, text: str = FIRST, source: str = "shop", **env_file: str) -> DeployRegistry:
        return _registry(self.address, self.folder, text, source, **env_file)

    async def begin(self, text: str) -> DeployRegistry:
        registry = self.registry(text)
        await registry.check({}, [])
        await registry.prepare(["eu.api"])
        return registry

    async def deploy(self, text: str, source: str = "shop") -> Outcome:
        return await self.registry(text, source).finish({})

    async def stored(self) -> Any:
        request = ConfigurationRequest("export", Apply(""))
        return (await request_configuration(self.address, request)).stored

    async def run(self, instance_id: str, version: str, **fields: Any) -> None:
        await self.server.register(
            "eu/api", instance_id, host="127.0.0.1", version=version, **fields
        )

    async def drain_host(self, *instance_ids: str) -> None:
        """Drain the host that ``run`` uses, and the given instances."""
        await self.server.registry.write_as_node([DrainHost("127.0.0.1")])
        for instance_id in instance_ids:
            drain = Override("eu/api", instance_id, OperatorValues(enabled=False))
            await self.server.registry.write_as_node([drain])

    async def judge(self, version: str, *ids: str) -> Verdict:
        return replace(await self.registry().verdict("eu.api", version, ids), loopback="")

    async def end_job(self, version: str, failure: str) -> None:
        exit_code = 1 if failure else 0
        run = RecordRun("eu/migrate", version, "m1", version, "", exit_code, failure)
        await self.server.registry.write_as_node([run])


@pytest.fixture
async def shop(tmp_path: Path) -> AsyncIterator[_Shop]:
    async with running_server(http_port=None) as server:
        yield _Shop(server, server.native_address, tmp_path)


@pytest.fixture
async def secured_shop(tmp_path: Path) -> AsyncIterator[_Shop]:
    async with running_server(secured_config(tmp_path / "node"), http_port=None) as server:
        yield _Shop(server, connection_string_for(server), tmp_path)


@pytest.fixture
async def client(shop: _Shop) -> AsyncIterator[waypost.Registry]:
    async with waypost.connect(shop.address, cache_dir=None) as client:
        yield client


@pytest.fixture
async def canary(shop: _Shop, client: waypost.Registry) -> None:
    """Run version 2 as a canary beside version 1."""
    await shop.run("old", "1")
    await client.start_rollout("eu/api", "2")
    await shop.run("new", "2")


def _keep_identity_in_use(monkeypatch: pytest.MonkeyPatch, name: str, duration_s: float) -> None:
    """Refuse to remove an identity for some time, as a secured node does while a client uses it."""
    ends_s = time.monotonic() + duration_s

    async def send(address: str, request: ConfigurationRequest) -> ConfigurationResult:
        is_removed = ("identities", name) not in request.configuration.entries()
        if is_removed and time.monotonic() < ends_s:
            raise Rejected("It is in use.")
        return await request_configuration(address, request)

    monkeypatch.setattr(entry_client, "request_configuration", send)


async def test_splits_are_read_replaced_and_ended(secured_shop: _Shop) -> None:
    registry = await secured_shop.begin(FIRST)
    assert await registry.splits() == {}

    await registry.set_split("eu.api", {"1": 90, "2": 10})
    assert await registry.splits() == {"eu.api": {"1": 90, "2": 10}}

    await registry.set_split("eu.api", {})
    assert await registry.splits() == {}


@pytest.mark.usefixtures("canary")
async def test_rollout_is_no_split(shop: _Shop) -> None:
    assert await shop.registry().splits() == {}


async def test_nodes_are_counted(shop: _Shop) -> None:
    assert await shop.registry().count_nodes() == 1


async def test_secret_depends_only_on_the_token_its_purpose_and_the_source(tmp_path: Path) -> None:
    token = "0123456789abcdef" * 4
    registry = _registry(f"{token}@127.0.0.1:1", tmp_path, FIRST)

    expected = hmac.digest(token.encode(), b"deploy shop", "sha256")
    assert registry.secret_for("deploy") == expected.hex()


async def test_check_describes_the_changes_without_making_them(shop: _Shop) -> None:
    lines = await shop.registry("services.db = {}").check({}, [])

    assert lines == ["+ [services.db]", "1 to add. 0 entries are unchanged. The source is 'shop'."]
    assert not (await shop.stored()).services


async def test_entry_of_another_source_is_not_taken_over(shop: _Shop) -> None:
    await shop.deploy('identities."eu.api".viewer = true', "other")

    with pytest.raises(
        Rejected, match=r"services\.toml.*or run 'waypost apply \S+ --take-over'\.$"
    ):
        await shop.registry().check({}, [])


@pytest.mark.parametrize(
    "text",
    [
        'jobs.backup.command = "a"',
        'workers.backup.command = "a"',
        'services.backup.run.command = "a"',
    ],
    ids=["job", "worker", "service"],
)
async def test_equal_program_of_another_application_is_refused(shop: _Shop, text: str) -> None:
    await shop.deploy(text, "blog")

    with pytest.raises(Rejected, match=r"services\.toml.*The name belongs to 'blog'"):
        await shop.registry(text).check({}, [])


async def test_production_gets_no_grant_for_its_deployed_staging(shop: _Shop) -> None:
    text = 'jobs.backup.command = "a"\nidentities.backup.calls = ["*/*"]'
    await shop.registry(text).check({}, [])
    await shop.deploy('jobs."staging/backup".command = "a"', "shop.staging")

    with pytest.raises(Invalid, match="would give production access to staging"):
        await shop.registry(text).check({}, [])


async def test_name_that_is_taken_after_the_check_is_refused(shop: _Shop) -> None:
    text = 'jobs.backup.command = "a"'
    registry = shop.registry(text)
    await registry.check({}, [])
    await shop.deploy(text, "blog")

    with pytest.raises(Rejected, match="The name belongs to 'blog'"):
        await registry.prepare([])


async def test_applications_may_share_an_entry_without_a_program(shop: _Shop) -> None:
    await shop.deploy("services.mail = {}", "blog")

    lines = await shop.registry("services.mail = {}\nservices.db = {}").check({}, [])

    assert "+ [services.db]" in lines


async def test_refusal_names_its_place_in_the_file(shop: _Shop) -> None:
    with pytest.raises(Rejected, match=r"services\.toml: .*needs a secured.*--enforce'\.$"):
        await shop.registry(ENFORCED).check({}, [])


@pytest.mark.usefixtures("canary")
async def test_rejected_version_is_refused(shop: _Shop, client: waypost.Registry) -> None:
    await client.abort_rollout("eu/api")

    await shop.registry().check({"eu.api": ["1", "3"]}, ["eu.api"])
    with pytest.raises(Rejected, match=r"eu\.api 2 was rejected.*rollout eu/api --to 2 "):
        await shop.registry().check({"eu.api": ["1", "2"]}, [])


async def test_only_additions_precede_the_release(shop: _Shop) -> None:
    await shop.deploy(FIRST)

    await shop.begin(SECOND)

    stored = await shop.stored()
    minimums = {name: service.min_instances for name, service in stored.services.items()}
    assert minimums == {"eu/api": 2, "eu/db": 0, "eu/ads": 0}
    assert [name for name, service in stored.services.items() if service.automatic] == ["eu/api"]
    assert stored.identities["eu.api"].calls == ("eu/ads", "eu/db")
    assert "ann" not in stored.identities


async def test_withdrawal_leaves_another_source_alone(shop: _Shop) -> None:
    await shop.deploy("services.blog = {}", "other")
    registry = await shop.begin(FIRST)
    await shop.deploy("services.wiki = {}", "other")

    await registry.restore([])

    assert (await shop.stored()).services.keys() == {"wiki"}


async def test_webhook_comes_from_the_env_file(shop: _Shop) -> None:
    text = 'services.api = { run.command = "a", rollout.notify_url_env = "HOOK" }'

    await shop.registry(text, HOOK="http://127.0.0.1:9/hook").finish({})

    service = shop.server.node.catalog.declarations.services["api"]
    assert service.rollout
    assert service.rollout.notify_url == "http://127.0.0.1:9/hook"


async def test_finish_applies_the_exact_file(shop: _Shop) -> None:
    await shop.deploy(FIRST)
    registry = await shop.begin(SECOND)

    assert await registry.finish({}) == Outcome()

    stored = await shop.stored()
    minimums = {name: service.min_instances for name, service in stored.services.items()}
    assert minimums == {"eu/api": 3, "eu/ads": 1}
    assert stored.identities["eu.api"].calls == ("eu/ads",)
    assert stored.identities["ann"].admin


async def test_rejected_release_withdraws_its_entries(shop: _Shop) -> None:
    await shop.deploy(FIRST)
    before = await shop.stored()
    registry = await shop.begin(SECOND)

    await registry.restore([])

    assert await shop.stored() == before


async def test_withdrawal_keeps_the_programs_that_are_already_new(shop: _Shop) -> None:
    await shop.deploy(FIRST)
    registry = await shop.begin(SECOND)

    await registry.restore(["eu.ads", "eu.db"])

    stored = await shop.stored()
    assert stored.services["eu/ads"].min_instances == 1
    assert stored.identities["eu.api"].calls == ("eu/db",)


@pytest.mark.parametrize(("in_use_s", "waited_s"), [(0, 0), (0.5, 1), (4.5, 5)])
async def test_removal_waits_for_a_client_that_has_ended(
    shop: _Shop, monkeypatch: pytest.MonkeyPatch, in_use_s: float, waited_s: float
) -> None:
    await shop.deploy(FIRST)
    _keep_identity_in_use(monkeypatch, "eu.db", in_use_s)
    began_s = time.monotonic()

    assert await shop.deploy(SECOND) == Outcome()

    assert time.monotonic() - began_s == pytest.approx(waited_s, abs=0.4)
    assert "eu.db" not in (await shop.stored()).identities


async def test_access_that_stays_in_use_remains(
    shop: _Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.deploy(FIRST)
    registry = await shop.begin(SECOND)
    _keep_identity_in_use(monkeypatch, "eu.db", 5.5)

    outcome = await registry.finish({})

    assert outcome == Outcome(("The grants that the file no longer has remain. It is in use.",))
    stored = await shop.stored()
    assert stored.services.keys() == {"eu/api", "eu/ads"}
    assert stored.identities["eu.api"].calls == ("eu/ads", "eu/db")


@pytest.mark.parametrize(
    ("versions", "remains"),
    [({"eu.migrate": ["2"]}, True), ({"eu.migrate": ["1"]}, False), ({}, True)],
)
@pytest.mark.open_registry("It reports runs without the job's token.")
async def test_only_an_abandoned_failure_is_cleared(
    shop: _Shop, versions: dict[str, list[str]], remains: bool
) -> None:
    await shop.deploy(FIRST)
    await shop.end_job("2", "has failed")

    await shop.registry().finish(versions)

    assert bool(shop.server.node.catalog.declarations.runs.get("eu/migrate")) == remains
    assert "eu/migrate" in (await shop.stored()).jobs


async def test_run_whose_end_was_never_reported_is_cleared(shop: _Shop) -> None:
    await shop.deploy(FIRST)
    session = Attach("session", "elsewhere", 600_000, 600_000)
    await shop.server.registry.write([session, RecordRun("eu/migrate", "id", "m1", "1", "session")])
    runs = shop.server.node.catalog.declarations.runs
    assert runs["eu/migrate"]

    await shop.registry().finish({"eu.migrate": []})

    assert not runs.get("eu/migrate")


@pytest.mark.open_registry("It reports runs without the job's token.")
async def test_failure_of_an_accepted_version_remains_during_its_next_run(shop: _Shop) -> None:
    await shop.deploy(FIRST)
    await shop.end_job("1", "has failed")
    runs = shop.server.node.catalog.declarations.runs
    options = {"server": shop.address, "namespace": None, "version": "1"}
    recorder = Recorder("eu/migrate", "job", options)
    recorder.open()
    await wait_until(lambda: len(runs["eu/migrate"]) == 2, "the job runs again")

    await shop.registry().finish({"eu.migrate": ["1"]})

    assert len(runs["eu/migrate"]) == 2
    await recorder.end(0, "")


@pytest.mark.open_registry("It reports runs without the job's token.")
async def test_successful_job_keeps_its_records(shop: _Shop) -> None:
    await shop.deploy(FIRST)
    await shop.end_job("1", "")

    await shop.registry().finish({"eu.migrate": ["1"]})

    assert shop.server.node.catalog.declarations.runs.get("eu/migrate")


@pytest.mark.open_registry("It reports runs without the worker's token.")
async def test_only_the_holder_of_the_lock_is_active(shop: _Shop) -> None:
    await shop.deploy('workers."eu/beat".command = "a"')  # A deploy applies `singleton` last.
    session = Attach("session", "elsewhere", 600_000, 600_000)
    runs = [RecordRun("eu/beat", name, f"m{name}", "r2", "session") for name in ("1", "12")]
    await shop.server.registry.write([session, *runs])
    assert await shop.registry().active_run("eu/beat") is None

    async with waypost.connect(shop.address, namespace="eu", cache_dir=None) as registry:
        holder = holder_name("beat", "12")
        attempt = LockAttempt(core_of(registry).locks, singleton_key("beat"), 10, None, holder)
        await attempt.acquire()

        assert await shop.registry().active_run("eu/beat") == ActiveRun("12", "m12", "r2")
        await attempt.release()


async def test_enforced_service_cannot_start_without_mtls(secured_shop: _Shop) -> None:
    assert await secured_shop.deploy(ENFORCED) == Outcome()

    with pytest.raises(Rejected, match="waypost mtls eu/api --back"):
        await secured_shop.registry().check({}, ["eu.api"])


async def test_new_service_is_enforced_before_it_starts_and_after_a_failure(
    secured_shop: _Shop,
) -> None:
    enforced = secured_shop.server.registry.node.catalog.enforced

    registry = await secured_shop.begin(ENFORCED)
    assert "eu/api" in enforced

    await registry.restore([])
    assert "eu/api" in enforced


async def test_stopped_service_with_an_accepted_version_is_enforced_last(
    secured_shop: _Shop,
) -> None:
    enforced = secured_shop.server.registry.node.catalog.enforced
    api = replace(applications.placed("api", "m1"), service="eu/api")
    record = replace(applications.shop(), programs={"eu.api": api})
    await secured_shop.registry(ENFORCED).write_record(record, 0, ())

    registry = await secured_shop.begin(ENFORCED)
    assert not enforced

    assert await registry.finish({}) == Outcome()
    assert "eu/api" in enforced


async def test_enforcement_is_never_forced(secured_shop: _Shop) -> None:
    async with (
        waypost.connect(secured_shop.address, cache_dir=None) as client,
        client.register("eu/api", host="127.0.0.1", port=9),
    ):
        outcome = await secured_shop.deploy(ENFORCED)

    assert "runs without --mtls" in outcome.unenforced
    api = (await secured_shop.stored()).services["eu/api"]
    assert (api.mtls, api.min_instances) == (None, 3)


async def test_file_is_applied_although_removal_and_enforcement_are_refused(
    secured_shop: _Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await secured_shop.deploy(FIRST)

    async with (
        waypost.connect(secured_shop.address, cache_dir=None) as client,
        client.register("eu/api", host="127.0.0.1", port=9),
    ):
        registry = await secured_shop.begin(ENFORCED)
        _keep_identity_in_use(monkeypatch, "eu.db", 60)
        outcome = await registry.finish({})

    assert outcome.warnings
    assert outcome.unenforced
    assert (await secured_shop.stored()).services["eu/api"].min_instances == 3


async def test_unconfirmed_enforcement_is_reported(
    secured_shop: _Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    outage = AsyncMock(side_effect=Unavailable("No leader."))
    monkeypatch.setattr(enforcement, "request_protection", outage)
    began_s = time.monotonic()

    outcome = await secured_shop.deploy(ENFORCED)

    assert outcome == Outcome((), "Some instances of eu/api have not confirmed it.")
    assert time.monotonic() - began_s == pytest.approx(15, abs=0.5)


async def test_version_without_a_rollout_is_accepted(shop: _Shop) -> None:
    await shop.run("old", "1")

    assert await shop.registry().verdict("eu.api", "1", []) == Verdict("accepted")


async def test_verdict_names_a_loopback_host_of_the_given_instances(shop: _Shop) -> None:
    await shop.run("a", "1")
    await shop.server.register("eu/api", "b", host="127.0.0.2", version="1", health="critical")

    assert (await shop.registry().verdict("eu.api", "1", ["b"])).loopback == "127.0.0.2"


@pytest.mark.parametrize(("ids", "subject"), [([], "It"), (["new"], "new")])
async def test_unregistered_instance_is_unhealthy(
    shop: _Shop, ids: list[str], subject: str
) -> None:
    verdict = await shop.registry().verdict("eu.api", "1", ids)

    why = f"{subject} does not accept connections, or has not registered."
    assert verdict == Verdict("unhealthy", why)


@pytest.mark.parametrize(
    ("version", "ids", "why"),
    [
        ("1", ["good", "slow"], "The check of slow fails: no result yet"),
        ("2", [], "The check of bad fails: HTTP 500"),
    ],
)
async def test_unhealthy_verdict_quotes_the_failing_check(
    shop: _Shop, monkeypatch: pytest.MonkeyPatch, version: str, ids: list[str], why: str
) -> None:
    await shop.run("good", "1")
    checks = [
        SimpleNamespace(id="good", status="passing", output="HTTP 200"),
        SimpleNamespace(id="bad", status="critical", output="HTTP 500\n"),
        SimpleNamespace(id="slow", status="critical", output=""),
    ]
    monkeypatch.setattr(
        waypost.Registry, "checks", AsyncMock(return_value=SimpleNamespace(checks=checks))
    )

    verdict = await shop.registry().verdict("eu.api", version, ids)

    assert (verdict.state, verdict.why) == ("unhealthy", why)


@pytest.mark.usefixtures("canary")
@pytest.mark.parametrize(
    ("changes", "why", "phase"),
    [
        ({}, "step 1 of 3.", "running step 1 of 3"),
        ({"step": 1, "hold_left_ms": 600_000}, "step 2 of 3, 600 s left.", "running step 2 of 3"),
        (
            {"evidence": "1 of its 10 calls failed, against 2 of 90."},
            "step 1 of 3. 1 of its 10 calls failed, against 2 of 90.",
            "running step 1 of 3",
        ),
        (
            {"state": "paused", "why": "Ann paused it.", "warning": "Resume it."},
            "paused in step 1 of 3. Ann paused it. Resume it.",
            "paused step 1 of 3",
        ),
        ({"waiting": "It may hang."}, "step 1 of 3. It may hang.", "running step 1 of 3, in doubt"),
        ({"version": "3"}, "", ""),
    ],
)
async def test_verdict_on_a_canary_describes_its_progress(
    shop: _Shop,
    client: waypost.Registry,
    monkeypatch: pytest.MonkeyPatch,
    changes: dict[str, Any],
    why: str,
    phase: str,
) -> None:
    rollout = replace(await client.rollout("eu/api"), hold_left_ms=0, evidence="")
    monkeypatch.setattr(
        waypost.Registry, "rollout", AsyncMock(return_value=replace(rollout, **changes))
    )

    assert await shop.registry().verdict("eu.api", "2", []) == Verdict("canary", why, phase)


@pytest.mark.usefixtures("canary")
async def test_accepted_canary_has_the_label_of_its_rollout(
    shop: _Shop, client: waypost.Registry
) -> None:
    rollout = await client.promote_rollout("eu/api")

    verdict = await shop.registry().verdict("eu.api", "2", [])

    assert verdict == Verdict("accepted", rollout.why, "promoted")


@pytest.mark.usefixtures("canary")
async def test_aborted_canary_is_rejected(shop: _Shop, client: waypost.Registry) -> None:
    registry = shop.registry()

    await registry.abort("eu.api", "2")

    rollout = await client.rollout("eu/api")
    assert await registry.verdict("eu.api", "2", []) == Verdict("rejected", rollout.why)


@pytest.mark.usefixtures("canary")
async def test_abort_spares_other_and_completed_rollouts(
    shop: _Shop, client: waypost.Registry
) -> None:
    await shop.registry().abort("eu.api", "3")
    assert (await client.rollout("eu/api")).state == "running"

    await client.promote_rollout("eu/api")
    await shop.registry().abort("eu.api", "2")
    assert (await client.rollout("eu/api")).state == "completed"


@pytest.mark.parametrize("ids", [[], ["new"]])
@pytest.mark.open_registry("Its operator and its providers would share one identity.")
async def test_drained_instance_only_has_to_pass_its_checks(shop: _Shop, ids: list[str]) -> None:
    write = shop.server.registry.write_as_node
    await shop.drain_host()
    await shop.run("new", "2")
    await write([PutCheck("eu/api", "new", "", Check("c", kind="manual"))])
    assert (await shop.judge("2", *ids)).why == "The check of new fails: no result yet"

    await write([ReportCheck("eu/api", "new", "", "c", "passing")])

    assert await shop.judge("2", *ids) == DRAINED
    assert (await shop.judge("3", *ids)).state == "unhealthy"
    assert (await shop.judge("2", *ids, "missing")).state == "unhealthy"


@pytest.mark.open_registry("Its operator and its providers would share one identity.")
async def test_drained_instance_is_probed(shop: _Shop, client: waypost.Registry) -> None:
    async def is_accepted() -> bool:
        return await shop.judge("2", "new") == DRAINED

    await shop.drain_host()
    port = int(shop.address.rpartition(":")[2])
    checks = [waypost.Check(tcp=True)]
    await client.register(
        "eu/api", id="new", host="127.0.0.1", port=port, version="2", checks=checks
    )

    await wait_until(is_accepted)


@pytest.mark.open_registry("Its operator and its providers would share one identity.")
async def test_silent_drained_instance_is_unhealthy(shop: _Shop) -> None:
    await shop.drain_host()
    instance = waypost.Instance("eu/api", "new", "127.0.0.1", 1, version="2")
    await shop.server.registry.register(instance, ttl_ms=60_000, suspect_ms=5_000)
    assert await shop.judge("2", "new") == DRAINED

    await wait_until(lambda: shop.server.node.catalog.services.record(("eu/api", "new")).suspect)

    assert (await shop.judge("2", "new")).state == "unhealthy"


async def test_instance_that_drains_itself_is_unhealthy(shop: _Shop) -> None:
    await shop.run("new", "2", health="draining")

    assert (await shop.judge("2", "new")).state == "unhealthy"


@pytest.mark.open_registry("Its operator and its providers would share one identity.")
async def test_canary_is_judged_on_the_machine_that_is_not_drained(
    shop: _Shop, client: waypost.Registry
) -> None:
    await shop.begin(FIRST)
    await shop.server.register("eu/api", "old", host="127.0.0.2", version="1")
    await shop.drain_host()
    await shop.run("drained", "2")
    await shop.server.register("eu/api", "new", host="127.0.0.2", version="2")

    assert await shop.judge("2", "drained") == DRAINED
    assert (await shop.judge("2", "drained", "new")).state == "canary"
    assert (await shop.judge("2")).state == "canary"

    await client.abort_rollout("eu/api")
    assert (await shop.judge("2", "drained")).state == "rejected"


@pytest.mark.open_registry("Its operator and its providers would share one identity.")
async def test_release_on_drained_machines_gets_the_calls_afterward(
    shop: _Shop, client: waypost.Registry
) -> None:
    await shop.begin(FIRST)
    old = await client.register("eu/api", id="old", host="127.0.0.1", port=1, version="1")
    await shop.drain_host("old")
    await shop.run("new", "2")
    assert await shop.judge("2", "new") == DRAINED

    began_s = time.monotonic()
    await old.drain()
    await old.deregister()
    assert time.monotonic() - began_s < 1

    await client.undrain("eu/api", "new")
    assert await shop.judge("2", "new") == Verdict("accepted")
    assert [instance.id for instance in (await client.resolve("eu/api")).instances] == ["new"]


async def test_verdict_is_unknown_during_an_outage(shop: _Shop) -> None:
    await shop.server.stop()

    verdict = await shop.registry().verdict("eu.api", "1", [])

    assert verdict.state == "unknown"
    assert verdict.why.startswith("The registry is unavailable. ")


@pytest.mark.usefixtures("canary")
async def test_accepted_version_has_no_attempt_to_forget(
    shop: _Shop, client: waypost.Registry
) -> None:
    await client.promote_rollout("eu/api")
    began_s = time.monotonic()

    await shop.registry().forget_attempt("eu.api", "2", is_canary=True)

    assert time.monotonic() - began_s < 1
    assert (await client.rollout("eu/api")).state == "completed"


@pytest.mark.usefixtures("canary")
async def test_canceled_version_is_a_canary_again(shop: _Shop, client: waypost.Registry) -> None:
    registry = await shop.begin(FIRST)
    await registry.cancel("eu.api", "2")
    assert (await client.rollout("eu/api")).state == "running"  # It would get a full share.

    await shop.server.registry.deregister("eu/api", "new")
    await registry.cancel("eu.api", "2")
    assert (await client.rollout("eu/api")).state == "canceled"

    await shop.run("new", "2")
    assert (await shop.judge("2", "new")).state == "canary"


@pytest.mark.usefixtures("canary")
async def test_version_that_failed_without_a_canary_gets_one_next_time(shop: _Shop) -> None:
    await shop.registry().forget_attempt("eu.api", "2", is_canary=False)
    assert (await shop.judge("2", "new")).state == "accepted"
    await shop.server.registry.deregister("eu/api", "new")

    await shop.registry().cancel("eu.api", "2")

    await shop.begin(FIRST)
    await shop.run("new", "2")
    assert (await shop.judge("2", "new")).state == "canary"


async def test_first_version_can_be_canceled(shop: _Shop, client: waypost.Registry) -> None:
    registry = await shop.begin(FIRST)
    await shop.run("first", "1")
    await shop.server.registry.deregister("eu/api", "first")
    catalog = shop.server.registry.node.catalog
    assert catalog.rule_of("eu/api").accepted == ("1",)

    await registry.cancel("eu.api", "1")

    assert catalog.rule_of("eu/api").accepted == ()
    assert not (await client.splits()).splits


@pytest.mark.usefixtures("canary")
async def test_cancellation_is_not_the_reason_for_a_later_acceptance(shop: _Shop) -> None:
    await shop.server.registry.deregister("eu/api", "new")
    await shop.registry().cancel("eu.api", "2")

    await shop.run("new", "2")

    assert await shop.judge("2", "new") == Verdict("accepted")


@pytest.mark.usefixtures("canary")
async def test_canceled_rollout_is_completed_once_its_version_is_deployed(
    shop: _Shop, client: waypost.Registry
) -> None:
    await shop.server.registry.deregister("eu/api", "new")
    await shop.registry().cancel("eu.api", "2")
    await shop.deploy(FIRST)
    assert (await client.rollout("eu/api")).state == "canceled"

    await shop.run("new", "2")
    await shop.deploy(FIRST)

    assert (await client.rollout("eu/api")).state == "completed"


async def test_skipped_canary_leaves_the_next_one_intact(shop: _Shop) -> None:
    text = 'services."eu/api" = { rollout.automatic = true, run.command = "a" }'
    await shop.deploy(text)
    await shop.run("old", "1")

    registry = shop.registry(text)
    await registry.check({}, [])
    await registry.prepare([])
    await shop.run("new", "2")
    await registry.finish({})

    await shop.run("restarted", "2")
    assert (await shop.judge("2", "restarted")).state == "accepted"
    await shop.run("later", "3")
    assert (await shop.judge("3", "later")).state == "canary"


async def test_interrupted_skip_does_not_spare_a_version_its_canary(shop: _Shop) -> None:
    text = 'services."eu/api" = { rollout.automatic = true, run.command = "a" }'
    await shop.deploy(text)
    await shop.run("old", "1")

    registry = shop.registry(text)
    await registry.check({}, [])
    await registry.prepare([])
    await shop.run("new", "2")
    await shop.server.registry.deregister("eu/api", "new")

    await registry.prepare(["eu.api"])
    await registry.forget_attempt("eu.api", "2", is_canary=True)

    await shop.run("new", "2")
    assert (await shop.judge("2", "new")).state == "canary"


async def test_abandoned_rollout_does_not_block_a_rejected_version(
    shop: _Shop, client: waypost.Registry
) -> None:
    await shop.run("old", "1")
    await client.start_rollout("eu/api", "2")
    await client.abort_rollout("eu/api")
    await client.start_rollout("eu/api", "3")

    await shop.registry().forget_attempt("eu.api", "2", is_canary=False)

    await shop.run("new", "2")
    assert (await shop.judge("2", "new")).state == "accepted"


@pytest.mark.parametrize(("is_canary", "state"), [(True, "running"), (False, "completed")])
async def test_rejection_is_forgotten(
    shop: _Shop, client: waypost.Registry, is_canary: bool, state: str
) -> None:
    await shop.run("old", "1")
    await client.start_rollout("eu/api", "2")
    await client.abort_rollout("eu/api")

    if await shop.registry().forget_attempt("eu.api", "2", is_canary=is_canary):
        await shop.registry().restart_rollout("eu.api", "2")

    rollout = await client.rollout("eu/api")
    assert (rollout.version, rollout.state) == ("2", state)


@pytest.mark.usefixtures("canary")
async def test_interrupted_rollout_restarts_even_if_its_instances_remain(
    shop: _Shop, client: waypost.Registry
) -> None:
    began_s = time.monotonic()

    forgetting = asyncio.create_task(shop.registry().forget_attempt("eu.api", "2", is_canary=True))
    await asyncio.sleep(1)
    assert (await client.rollout("eu/api")).state == "aborted"

    assert await forgetting
    assert time.monotonic() - began_s == pytest.approx(30, abs=0.9)

    await shop.registry().restart_rollout("eu.api", "2")
    assert (await client.rollout("eu/api")).state == "running"


async def test_interrupted_rollout_restarts_when_its_instances_are_gone(
    shop: _Shop, client: waypost.Registry
) -> None:
    await shop.run("old", "1")
    await client.start_rollout("eu/api", "2")
    await shop.run("new", "2", health="critical")
    began_s = time.monotonic()

    forgetting = asyncio.create_task(shop.registry().forget_attempt("eu.api", "2", is_canary=True))
    await asyncio.sleep(2.5)
    await shop.server.registry.deregister("eu/api", "new")

    assert await forgetting
    assert time.monotonic() - began_s == pytest.approx(3, abs=0.5)


async def test_callers_are_the_other_identities_that_name_a_service(shop: _Shop) -> None:
    await shop.deploy(FIRST)
    blog = """
    workers.feed = { command = "a", calls = ["eu/api"] }
    identities.monitor.calls = ["*"]
    identities.local = { namespace = "eu", calls = ["api"] }
    """
    await shop.deploy(blog, "blog")
    await shop.server.registry.write([PutIdentity("gateway", Grants(calls=("eu/api",)), b"x" * 32)])

    callers = await shop.registry().foreign_callers(["eu/api", "eu/db"])

    assert callers == {"eu/api": ["feed of blog", "local of blog", "the identity gateway"]}


async def test_enforced_services_include_those_of_other_files(secured_shop: _Shop) -> None:
    await secured_shop.deploy('services.ledger = { mtls = "enforced", run.command = "a" }', "blog")
    registry = secured_shop.registry('services.api = { mtls = "enforced", run.command = "a" }')

    assert await registry.enforced_services(["api", "ledger", "unknown"]) == ["api", "ledger"]


@pytest.mark.parametrize("is_rejected", [False, True])
@pytest.mark.open_registry("It lists all identities.")
async def test_removal_leaves_no_entry_and_no_rollout(
    shop: _Shop, client: waypost.Registry, is_rejected: bool
) -> None:
    await shop.deploy(FIRST)
    await shop.deploy("services.mail = {}", "blog")
    await shop.run("old", "1")
    await client.start_rollout("eu/api", "2")
    if is_rejected:
        await client.abort_rollout("eu/api")
    await client.deregister("eu/api", "old")

    await shop.registry().clear(anyway=False)

    assert list((await shop.stored()).entries()) == [("services", "mail")]
    assert not shop.server.registry.node.catalog.routing_rules


async def test_removal_forgets_a_crash(shop: _Shop) -> None:
    await shop.deploy(FIRST)
    await shop.run("old", "1")
    await shop.server.registry.write([Deregister("eu/api", "old", crash="exited")])
    assert shop.server.node.catalog.crashes

    await shop.registry().clear(anyway=False)

    assert not shop.server.node.catalog.crashes


async def test_removal_ends_the_enforcement_of_mutual_tls(secured_shop: _Shop) -> None:
    assert await secured_shop.deploy(ENFORCED) == Outcome()

    await secured_shop.registry().clear(anyway=False)

    assert not secured_shop.server.registry.node.catalog.enforced


async def test_programs_that_a_deploy_removes_may_stop_without_an_error(shop: _Shop) -> None:
    await shop.deploy(FIRST + 'workers."eu/mail".command = "a"\nservices.external = {}')
    registry = await shop.begin(SECOND)

    stored = await shop.stored()
    assert stored.services["eu/db"].min_instances == 0
    assert stored.workers["eu/mail"].min_instances == 0
    assert stored.services["eu/api"].min_instances == 2
    assert stored.services["external"].min_instances == 1

    await registry.restore([])
    assert (await shop.stored()).services["eu/db"].min_instances == 1


def _with_keys(prefix: str) -> str:
    return f'services."eu/api".run = {{ command = "a", keys = ["{prefix}"] }}'


async def _granted_keys(shop: _Shop) -> tuple[str, ...]:
    return (await shop.stored()).identities["eu.api"].keys


async def test_old_keys_stay_granted_until_the_release_runs(shop: _Shop) -> None:
    await shop.deploy(_with_keys("old/"))

    registry = await shop.begin(_with_keys("new/"))
    assert await _granted_keys(shop) == ("new/*", "old/*")

    await registry.finish({})
    assert await _granted_keys(shop) == ("new/*",)

    await shop.deploy(FIRST)
    assert await _granted_keys(shop) == ()


async def test_failed_release_loses_its_new_keys(shop: _Shop) -> None:
    await shop.deploy(_with_keys("old/"))
    registry = await shop.begin(_with_keys("new/"))

    await registry.restore([])

    assert await _granted_keys(shop) == ("old/*",)


async def test_only_a_release_with_keys_needs_cluster_version_4(shop: _Shop) -> None:
    shop.server.node.catalog.version = V3

    await shop.registry(FIRST).check({}, [])
    with pytest.raises(Rejected, match="then run 'waypost cluster upgrade'"):
        await shop.registry(_with_keys("shop/")).check({}, [])
