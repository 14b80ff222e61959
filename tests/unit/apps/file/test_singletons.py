"""The key ``singleton`` of workers and jobs."""

from pathlib import Path

import pytest

from waypost._apps.file.entries import entry_text
from waypost._apps.file.environments import in_environment
from waypost._apps.file.files import Configuration, configuration_in
from waypost._apps.file.local_programs import on_this_machine
from waypost._apps.file.programs import check_keys_supported
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.declarations import DeclaredJob, DeclaredWorker
from waypost._base.protocol.versions import V4
from waypost.errors import Invalid, Rejected

WORKER = '[workers.beat]\ncommand = "beat"\nsingleton = true\n'
JOB = '[jobs.backup]\ncommand = "backup"\nsingleton = true\nschedule = "daily"\n'


def read(text: str) -> Configuration:
    return configuration_in(Path("a.toml"), text)


def test_singleton_is_declared_and_exported() -> None:
    entries = read(WORKER + JOB).entries
    assert entries["workers", "beat"].entry == DeclaredWorker(singleton=True)
    assert entries["jobs", "backup"].entry == DeclaredJob(singleton=True)

    for key in ("workers", "beat"), ("jobs", "backup"):
        exported = read(entry_text(key, entries[key].entry))
        assert exported.entries[key].entry == entries[key].entry
        assert not exported.programs


def test_singleton_may_lock_its_own_key_in_its_namespace() -> None:
    staging = in_environment(read(f'namespace = "shop"\n{WORKER}'), "staging")

    grants = staging.entries["identities", "shop-staging.beat"].entry
    assert isinstance(grants, Grants)
    assert (grants.namespace, grants.keys) == ("shop-staging", ("waypost/singleton/beat",))


def test_writing_the_default_changes_nothing() -> None:
    written = read(WORKER.replace("true", "false")).programs["beat"]
    assert written == read(WORKER.replace("singleton = true", "")).programs["beat"]


def test_singleton_needs_the_cluster_version_with_keys() -> None:
    programs = read(WORKER).programs.values()

    check_keys_supported(programs, V4)
    with pytest.raises(Rejected, match=r"workers\.beat: A singleton needs cluster version 4"):
        check_keys_supported(programs, V4 - 1)


def test_variable_can_pause_a_singleton_but_not_multiply_it() -> None:
    program = read(f'{WORKER}replicas = "$N"').programs["beat"]

    assert on_this_machine(program, {"N": "0"}).replicas == 0
    with pytest.raises(Invalid, match="replicas: A singleton has one replica"):
        on_this_machine(program, {"N": "2"})


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[services.a]\nsingleton = true", "Only a worker or a job with a schedule"),
        (WORKER.replace("workers.beat", "services.a.run"), "Only a worker or a job with a"),
        (WORKER.replace("workers", "jobs"), "singleton: A job without a schedule runs once"),
        (f"{WORKER}data = true", "data: A singleton moves between machines"),
        (f"{WORKER}replicas = 2", "replicas: A singleton has one replica"),
        (f"{JOB}replicas = 2", "replicas: A singleton has one replica"),
        (f"{WORKER}min_instances = 2", "min_instances: At most one replica"),
        (WORKER.replace("true", '"$ONE"'), "Write true or false"),
        (WORKER.replace("beat]", '"team/beat"]'), "Remove the namespace from the name"),
    ],
    ids=lambda value: value[-30:],
)
def test_mistake_is_explained(text: str, message: str) -> None:
    with pytest.raises(Invalid) as raised:
        read(text)
    assert message in raised.value.message
