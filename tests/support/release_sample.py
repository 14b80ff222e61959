"""Save a secured data directory and a backup of this version, which later versions must read.

Run ``python -m tests.support.release_sample`` before a release. The result is an archive, because
the log consists mostly of preallocated zeros.
"""

import asyncio
import shutil
import sys
import tempfile
from pathlib import Path
from unittest import mock

from msgspec.structs import replace

import waypost
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.paths import SAMPLES
from tests.support.secured import bearer, connection_string_for, subject
from waypost._apps.run import claims
from waypost._base.protocol.access.identities import OPERATOR, Grants, sha256_of
from waypost._base.protocol.health_checks import Check, NodeEntry
from waypost._base.protocol.native import commands as c
from waypost._base.protocol.native.applications import (
    FAILED_RELEASES,
    ApplicationRecord,
    Departure,
    Placement,
    RecordedProgram,
    RecordedRelease,
)
from waypost._base.protocol.native.declarations import DeclaredJob, DeclaredService, DeclaredWorker
from waypost._base.protocol.native.programs import holder_name, singleton_key
from waypost._base.protocol.problems import NodeProblem
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.routing.rules import Rollout, RoutingRule
from waypost._base.protocol.versions import NEWEST
from waypost._client.admin import read_backup
from waypost._server.catalog.access.session_ids import lock_session_id_of
from waypost._server.catalog.keys.lock_sessions import LEASE_TTLS, session_of
from waypost._server.engine.etcd import registry_setup
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.etcd_client import rpc
from waypost._server.features.notifier import rounds
from waypost._server.features.notifier.ledger import Key, Ledger
from waypost._server.runtime.problems import Trouble
from waypost.model import Instance

PARTS = ("snapshot", "log")
"""The sample has the same state under each name. Only the first is in the directory's snapshot."""
CLAIMED_S = 1_800_000_000
"""The Unix time until which a singleton has claimed its scheduled runs."""
_DAY_MS = 86_400_000


def token_of(part: str) -> str:
    return f"sample-token-of-{part}"


def _put_application(part: str) -> c.PutApplication:
    """Record a shipped release on a renamed machine. m2 is left out, and m3 loses its program."""
    earlier, current = (f"/var/lib/waypost-releases/{part}/{digit * 12}" for digit in "ab")
    placement = Placement(
        version="bbbbbbbbbbbb-123456",
        folder=current,
        replicas=1,
        build=waypost.__version__,
        deploy=1,
        machine_id="1d" * 8,
        former_names=("m0",),
    )
    timer = replace(placement, former_names=(), due_in_ms=_DAY_MS, gap_ms=7 * _DAY_MS)
    report = RecordedProgram(
        service=f"{part}-report", kind="job", is_scheduled=True, machines={"m1": timer, "m2": timer}
    )
    record = ApplicationRecord(
        source=part,
        deploy=1,
        completed=1,
        current=current,
        releases=(RecordedRelease(folder=current, is_accepted=True, previous=earlier),),
        programs={
            part: RecordedProgram(service=part, kind="service", machines={"m1": placement}),
            "report": report,
        },
        rejections={FAILED_RELEASES: (current,), "/cleared": ("report",)},
        id="2e" * 8,
        origin="shop",
        variables="3f" * 8,
    )
    departures = (
        Departure(program=part, service=part, machine="m2", holder="", is_left_out=True),
        Departure(program=part, service=part, machine="m3", holder=""),
    )
    return c.PutApplication(record, after=0, departures=departures)


def _lock_commands(part: str) -> list[c.Command]:
    """Pass a singleton's lock to m2, and let m3 and m5 wait. Empty the key of another lock."""
    claimed, emptied = f"/{singleton_key(f'{part}-report')}", f"/{part}-emptied"

    def session(machine: str) -> str:
        return f"/{lock_session_id_of(part, machine.encode() * 5)}"

    def join(machine: str, key: str) -> list[c.Command]:
        name = holder_name(f"{part}-report", machine * 4)
        ttl_ms = _DAY_MS // LEASE_TTLS
        return [
            c.Attach(session_of(session(machine)), "local", _DAY_MS, _DAY_MS),
            c.OpenLockSession(session(machine), name, machine, ttl_ms, "release", 12_000, key=key),
        ]

    return [
        *(each for machine in ("m1", "m2", "m3", "m4", "m5") for each in join(machine, claimed)),
        c.CloseLockSession(session("m1"), "released"),
        c.CloseLockSession(session("m2"), "disconnected"),  # This does not end a holder.
        c.CloseLockSession(session("m4"), "disconnected"),
        c.PutKey(claimed, f"{claims._text(CLAIMED_S)} m2m2m2m2".encode(), is_value_only=True),
        *join("m6", emptied),
        c.PutKey(emptied, b"value", is_value_only=True),
        c.DropKey(emptied, is_value_only=True),
    ]


def _commands(part: str) -> list[c.Command]:
    def instance(name: str, port: int, service: str = part) -> Instance:
        host = f"127.1.0.{1 + PARTS.index(part)}"
        return Instance(service, name, host=host, port=port, version="1", node=part)

    check = Check("alive", ttl_ms=_DAY_MS)
    declared = DeclaredService(min_instances=2, rollout=RolloutPlan())
    rollout = Rollout("2", limit=5, state="paused")
    return [
        c.RaiseVersion(NEWEST),
        c.PutIdentity(part, Grants(register=(part,), resolve=(part,)), sha256_of(token_of(part))),
        *(
            c.ObtainToken(part, sha256_of(token_of(f"{part}-on-{machine}")), holder=machine)
            for machine in ("m1", "m2", "m3")
        ),
        c.LogOut(part, 2**50, 1),
        c.PutInvite(sha256_of(part), part, _DAY_MS),
        c.PutNode(NodeEntry(part, "127.1.0.9")),
        c.PutCheck("", "", part, Check("disk", ttl_ms=_DAY_MS), "passing"),
        c.Attach(part, "local", _DAY_MS, 0),
        c.Register(instance("leased", 1), session=part),
        c.RegisterChecked(c.Register(instance("checked", 2)), (check,)),
        c.Register(instance("drained", 3)),
        c.Override(
            part,
            "drained",
            c.OperatorValues(weight=3, enabled=False, why="repair", is_lasting=True),
        ),
        c.Register(instance("gone", 4, f"{part}-crashed")),
        c.Override(f"{part}-crashed", "gone", c.OperatorValues(weight=2)),
        c.Deregister(f"{part}-crashed", "gone", crash="exit code 1"),
        c.Apply(
            part,
            {part: declared},
            workers={
                f"{part}-mail": DeclaredWorker(min_instances=2),
                f"{part}-beat": DeclaredWorker(singleton=True),
            },
            jobs={f"{part}-report": DeclaredJob(singleton=True)},
        ),
        c.RecordRun(f"{part}-mail", "running", "m1", "1", session=part),
        c.RecordRun(f"{part}-report", "failed", "m1", exit_code=3, failure="exited with code 3"),
        _put_application(part),
        c.SetRouting(part, RoutingRule({"1": 90, "2": 10})),
        c.SetRouting(f"{part}-canary", RoutingRule(rollout=rollout, rejected=("0",)), cas=0),
        c.OpenLockSession(part, part, part, 0, "release", 0),
        c.PutKey(f"/{part}", b"value", acquire=part),
        c.PutKey(f"/{part}-deleted", b""),
        c.DropKey(f"/{part}-deleted"),
        c.FireEvent(part, f"/{part}", b"payload"),
        *_lock_commands(part),
    ]


async def _write(server: LocalServer, *commands: c.Command) -> c.Outcome:
    done = await server.registry.write_as_node([c.ActFor(OPERATOR, 0), *commands])
    return done.outcomes[-1]


async def _write_groups(server: LocalServer, part: str) -> None:
    """Log a group that takes effect, and one whose second command is refused."""
    service, check = f"{part}-grouped", Check("alive", ttl_ms=_DAY_MS)
    for name, checked in ("whole", "whole"), ("refused", "missing"):
        register = c.Register(Instance(service, name, host="127.1.0.7", port=80))
        group = c.all_or_nothing([register, c.PutCheck(service, checked, "", check, "passing")])
        assert isinstance(await _write(server, *group), c.Refused) == (name == "refused")


async def _miss_run(server: LocalServer, part: str) -> None:
    due_ms = server.node.catalog.applications[part].dues["report"]["m2"].at_ms
    assert due_ms is not None
    assert await _write(server, c.MarkMissed(part, "report", "m2", due_ms)) == 1


async def _fill(server: LocalServer, part: str) -> None:
    for command in _commands(part):
        outcome = await _write(server, command)
        assert not isinstance(outcome, c.Refused), (command, outcome)
    await _write_groups(server, part)
    await _miss_run(server, part)
    await subject(server, f"job@{part}")
    body = {"host": "127.1.0.8", "port": 80, "version": "1", "meta": {"team": "a"}, "ttl": 0}
    path = f"/api/v1/services/{part}/instances/owned"
    (await server.client.put(path, json=body, headers=bearer(token_of(part)))).raise_for_status()


async def _save_ledgers(server: LocalServer) -> None:
    """Let a notifier store a new problem, and an announced one that has just gone."""

    def found(kind: str, affected: str) -> dict[Key, NodeProblem]:
        problem = NodeProblem(kind, "error", "It fails.", service=affected, nodes=("local",))
        return {Key(Trouble(kind, affected), ""): problem}

    missed, others = found("JobMissed", "log-report"), Ledger()
    while not others.unsent:
        others = others.after_round(missed, (), 1_000)
    others = others.after_delivery(2_000).after_round({}, missed, 3_000)
    quorum = Ledger().after_round(found("NoQuorum", ""), (), 4_000)

    notifier = rounds.Notifier(server.node, mock.Mock(), Path("unused"))
    notifier._ledgers = rounds._Ledgers(quorum, others)
    await notifier._save()


async def _new_etcd_registry() -> bytes:
    """Return the value of the key ``current``, which is all that a new registry has in etcd."""
    with mock.patch.object(rpc, "put", wraps=rpc.put) as put:
        await registry_setup.create_registry(mock.AsyncMock(), "/waypost")
    value: bytes = put.call_args.args[1]
    return value


async def write_sample(folder: Path) -> None:
    async with running_server(secured_config(folder / "data")) as server:
        await _fill(server, "snapshot")
        engine = server.node.engine
        assert isinstance(engine, MemberEngine)
        await engine.snapshot()
        await _fill(server, "log")
        await _save_ledgers(server)
        chunks = [each async for each in read_backup(connection_string_for(server), "linearizable")]
    (folder / "backup.snap").write_bytes(b"".join(chunks))
    (folder / "etcd-current.json").write_bytes(await _new_etcd_registry())


if __name__ == "__main__":
    if (archive := SAMPLES / f"{waypost.__version__}.zip").exists():
        sys.exit(f"{archive} exists, and a sample never changes. Raise the version first.")
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(write_sample(Path(temporary)))
        print(shutil.make_archive(str(SAMPLES / waypost.__version__), "zip", temporary))
