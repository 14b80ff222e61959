"""An invalid file is refused with its name and its key, before the registry is contacted."""

import json
import re
import tomllib
from pathlib import Path

import jsonschema
import pytest

from docgen.reference.apply import schema_text
from tests.support.paths import ROOT
from waypost._apps.file.files import read_configuration
from waypost._apps.file.tables import IdentityTable, RolloutTable
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost.errors import Invalid

pytestmark = pytest.mark.slow

VALIDATOR = jsonschema.Draft7Validator(json.loads(schema_text()))
RULE = 'issuer = "https://a.invalid", audience = "a", claims.sub = "*"'
FOUND_BY_THE_SCHEMA = {
    "service.a = {}": "service: The table is unknown. Did you mean 'services'?",
    "source = 1": "source: The source is invalid.",
    'services.a.source = "a"': "services.a.source: The key is unknown. Move it above",
    "services = 1": "services: The value is not a table.",
    "services.a = 1": "services.a: Expected a table, got an integer.",
    "services.a.min_instance = 1": "services.a.min_instance: The key is unknown. Did you mean",
    "services.a.run.port = 1": "services.a.run.command: The key is missing.",
    'services.a.run = {command = "a", replica = 2}': "services.a.run.replica: The key is",
    'services.a.command = "a"': "services.a.command: The key is unknown. Move it to",
    'jobs.a = {command = "a", port = 1}': "jobs.a.port: The key is unknown. A job serves nothing",
    'jobs.a = {command = "a", only = "$B"}': "jobs.a.only: The key must be the same on every",
    'jobs.a = {command = "a", only = "dev"}': "jobs.a.only: The value is invalid.",
    'services.a.run = {command = "a", port = "80"}': "services.a.run.port: Expected an integer",
    "services.a.min_instances = true": "services.a.min_instances: Expected an integer",
    "services.a.min_instances = -1": "services.a.min_instances: The minimum",
    'services."b/a".rollout.hold = "soon"': "services.\"b/a\".rollout.hold: 'soon' is not",
    "services.a.rollout.hold = 10": "services.a.rollout.hold: Expected a string, got an integer. "
    "Write a duration",
    "services.a.automatic = true": "services.a.automatic: The key is unknown. Move it to "
    "[services.a.rollout].",
    "services.a.rollout.min_instances = 2": "services.a.rollout.min_instances: The key is unknown. "
    "Move it to [services.a].",
    "services.a.rollout.steps = [1, 101]": "services.a.rollout.steps: ",
    "services.a.rollout.stepz = []": "services.a.rollout.stepz: The key is unknown. Did you mean",
    'services.a.rollout.on_failure = "no"': "services.a.rollout.on_failure: ",
    'services.a.rollout.check_url_env = "$A"': "services.a.rollout.check_url_env: ",
    'services.a.calls.policy = "fast"': "services.a.calls.policy: Invalid",
    'services.a.calls.key = "session"': "services.a.calls.key: The key",
    "services.a.calls.max_attempts = 0": "services.a.calls.max_attempts: The number",
    'services.a.calls.deadline = "soon"': "services.a.calls.deadline: 'soon' is not",
    'services.a.calls.server_name = "a:443"': "services.a.calls.server_name: The server name",
    "services.a.calls.polcy = 1": "services.a.calls.polcy: The key is unknown. Did you mean",
    "services.a.wait = 1": "services.a.wait: The key is unknown. Move it to [services.a.calls].",
    'identities.a.token = "hunter2"': "identities.a.token: The key is unknown. A file never",
    'trust.a.issuer = "x"': "trust.a.audience: The key is missing.",
    f"trust.a = {{ {RULE}, admin = true }}": "trust.a.admin: The key is unknown.",
}
FOUND_BY_THE_COMMAND = {
    'services.a.run = {command = "a", env.PORT = 80}': "services.a.run.env.PORT: Waypost sets",
    'jobs."a/b".command = "a"\njobs."a.b".command = "a"': 'jobs."a.b": The entry is already',
    'jobs.a.command = "a"\nidentities.a.admin = true': "jobs.a: The program would share the admin",
    'jobs.a.command = "a && b"': "jobs.a.command: No shell runs the command.",
    'jobs.a = {command = "a", calls = ["$B"]}': "jobs.a.calls: The key must be the same on every",
    'jobs.a = {command = "a", after = ["$B"]}': "jobs.a.after: The key must be the same on every",
    'jobs.a = {command = "a", after = ["b"]}': "jobs.a.after: There is no job or service 'b'.",
    'jobs.a = {command = "a", after = ["a"]}': "jobs.a.after: The jobs wait for each other",
    'services.a.run = {command = "a", after = ["a"]}': "services.a.run.after: Only a job without",
    'services.a.run = {command = "a", data = true}\njobs.b = {command = "b", after = ["a"]}': (
        "jobs.b.after: a has data, and each of its versions would repeat the job."
    ),
    'services.a.run = {command = "a", after = ["b"]}\njobs.b = {command = "b", after = ["a"]}': (
        "services.a.run.after: b runs after the service a, so only a job"
    ),
    'workers.a = {command = "a", after = ["a"]}': "workers.a.after: a is a worker, which never",
    'jobs.a = {command = "a", upstreams.B = "http://$B.waypost"}': "jobs.a.upstreams.B: The grants",
    'jobs.a = {command = "a", upstreams.B = "$B"}': "jobs.a.upstreams.B: The value has no",
    'jobs.a.command = "A=1 a"': "jobs.a.command: The command begins with a variable.",
    'jobs.a = {command = "a", upstreams.B = "http://b"}': "jobs.a.upstreams.B: The value has no",
    'jobs.a = {command = "a", upstreams.B = "host=b.waypost;port=1"}': "jobs.a.upstreams.B: The v",
    'jobs.a = {command = "a", upstreams.B = "b.waypost"}': "jobs.a.upstreams.B: The host has no",
    'jobs.a = {command = "a", upstreams.B = 80}': "jobs.a.upstreams.B: The value has no host",
    'jobs.a.command = "a"\nservices.a.run.command = "a"': "jobs.a: The entry is already declared",
    "[services.a": "The file is not valid TOML.",
    "services.a = {}\nservices.A = {}": "services.A: The entry is already declared in",
    "services.a.rollout.steps = [50, 10]": "services.a.rollout.steps: ",
    "services.a.rollout.max_slowdown = nan": "services.a.rollout.max_slowdown: ",
    'services.a.rollout.deadline = "1000h"': "services.a.rollout.deadline: ",
    'services.a.calls.policy = "affinity"': "services.a.calls.policy: Affinity needs",
    'services.a.calls.key = "caller"': "services.a.calls.key: Only affinity",
    'services.a.calls.deadline = "0s"': "services.a.calls.deadline: The deadline",
    'services.a.calls.wait = "2m"': "services.a.calls.wait: The wait",
    'services.a.calls.idempotent = ["post /x"]': "services.a.calls.idempotent: The pattern",
    'services.a.calls.idempotent = ["/search"]': "services.a.calls.idempotent: The pattern",
    'services.a.calls.idempotent = ["POST /x?q=*"]': "services.a.calls.idempotent: The pattern",
    'identities.a = { register = ["a"], resolve = [""] }': "identities.a.resolve: ",
    "identities.anyone.admin = true": "identities.anyone.admin: ",
    "identities.operator = {}": "identities.operator: The name",
    f'trust.a = {{ {RULE}, lifetime = "1s" }}': "trust.a.lifetime: ",
} | {
    f'services.a.rollout.notify_url = "https://{url}"': "services.a.rollout.notify_url: The URL may"
    for url in ("me:hunter2@a.invalid", "a.invalid/?key=hunter2", f"a.invalid/T0/{'hunter2' * 3}")
}


@pytest.mark.parametrize("text", [*FOUND_BY_THE_SCHEMA, *FOUND_BY_THE_COMMAND])
def test_error_names_the_file_and_the_key(text: str, tmp_path: Path) -> None:
    (file := tmp_path / "a.toml").write_text(text)

    with pytest.raises(Invalid) as caught:
        read_configuration(tmp_path, "", {})

    expected = (FOUND_BY_THE_SCHEMA | FOUND_BY_THE_COMMAND)[text]
    assert caught.value.message.startswith(f"{file}: {expected}")
    assert "hunter2" not in caught.value.message
    assert text in FOUND_BY_THE_COMMAND or not VALIDATOR.is_valid(tomllib.loads(text))


def test_duplicate_names_both_files(tmp_path: Path) -> None:
    for name, service in ("a/x.toml", "orders"), ("b/y.toml", "staging/orders"), (".c/z.toml", ""):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(f'[services."{service}"]')

    assert len(read_configuration(tmp_path, "", {}).entries) == 2
    with pytest.raises(Invalid, match=r"y\.toml: services.* declared in .*x\.toml: services"):
        read_configuration(tmp_path, "staging", {})


def test_directory_has_one_source(tmp_path: Path) -> None:
    (tmp_path / "a.toml").write_text('source = "shop"')
    (tmp_path / "b.toml").write_text("[services.b]")
    assert read_configuration(tmp_path, "", {}).source == "shop"

    (tmp_path / "c.toml").write_text('source = "ads"')
    with pytest.raises(Invalid, match=r"c\.toml: source: Another file names the source 'shop'"):
        read_configuration(tmp_path, "", {})


def test_directory_without_files_is_refused(tmp_path: Path) -> None:
    with pytest.raises(Invalid, match=r"no \.toml files"):
        read_configuration(tmp_path, "", {})


def test_every_grant_and_option_of_a_plan_has_a_key() -> None:
    options = {name.removesuffix("_ms") for name in RolloutPlan.__struct_fields__}

    assert options <= set(RolloutTable.__struct_fields__)
    assert set(Grants.__struct_fields__) == set(IdentityTable.__struct_fields__)


def test_grants_follow_from_the_dependencies(tmp_path: Path) -> None:
    (tmp_path / "a.toml").write_text("""
        identities.web = { calls = ["ads"], keys = ["web/*"] }
        jobs.report = { command = "a", upstreams.6379 = "tcp://redis" }
        [services.web.run]
        command = "a"
        upstreams = { DB = "pg://u@primary.db.service.waypost", URL = "http://cart.waypost" }
        calls = ["prices"]
    """)

    entries = {
        key: each.entry for key, each in read_configuration(tmp_path, "", {}).entries.items()
    }

    web, report = entries.pop(("identities", "web")), entries.pop(("identities", "report"))
    assert web == Grants(register=("web",), calls=("ads", "cart", "db", "prices"), keys=("web/*",))
    assert report == Grants(register=("report",), calls=("redis",))
    assert list(entries) == [("jobs", "report"), ("services", "web")]


@pytest.mark.parametrize("page", ["gitops", "up", "run", "call-services", "mutual-tls", "rollouts"])
def test_examples_in_the_guide_are_valid(page: str, tmp_path: Path) -> None:
    guide = (ROOT / f"docs/how-to/{page}.md").read_text("utf-8")
    examples = re.findall(r"```toml\n(.*?)```", guide, re.DOTALL)

    assert examples
    VALIDATOR.check_schema(VALIDATOR.schema)
    for text in examples:
        (tmp_path / "a.toml").write_text(text)
        read_configuration(tmp_path, "", {})
        VALIDATOR.validate(tomllib.loads(text))


def test_mutual_tls_has_only_the_key_of_the_service(tmp_path: Path) -> None:
    (tmp_path / "a.toml").write_text('[services.a.run]\ncommand = "a"\nmtls = "enforced"')

    with pytest.raises(Invalid, match=r"run.mtls: .*Move it to \[services.a\]"):
        read_configuration(tmp_path, "", {})


def test_schema_has_the_keys_of_a_release() -> None:
    VALIDATOR.validate({"build": "make", "build_timeout": "1h", "include": ["dist"]})
