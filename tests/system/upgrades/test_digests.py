"""This build gives a program's definition the hash that each earlier release gives it.

Another hash would restart every program, including the databases, at the next deploy.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.support import releases

_CALLER_KEYS: Final = """
command = "sh start.sh --token $TOKEN"
directory = "."
env = { SECRET = "$SECRET", LEVEL = 3 }
upstreams = { API = "http://plain.waypost" }
calls = ["plain"]
machines = ["m1"]
zone = "a"
allow_host = "shop.example"
access_log = true
no_patch = "httpx"
stop_signal = "INT"
drain = "2s"
"""
_FILE: Final = f"""
source = "shop"
services.plain.run = {{ command = "true", replicas = "$COUNT" }}
workers.idle.command = "true"
jobs.once.command = "true"

[services.db]
mtls = "enforced"
[services.db.run]
{_CALLER_KEYS}
data = true
version = "7"
port = 5432
mtls_port = 6432
open = ["/health"]
linger = "1s"
host = "127.0.0.1"
ready_port = 7432
weight = 2
tag = ["blue"]
meta = {{ team = "a" }}
ttl = "20s"
check = "http=/health"
check_interval = "3s"
check_timeout = "1s"

[workers.mail]
{_CALLER_KEYS}
min_instances = 1

[jobs.report]
{_CALLER_KEYS}
schedule = "03:00"
"""
_SINCE_THE_RECORD: Final = """
[services.web.run]
command = "true"
volumes = ["uploads"]
temporary = ["tmp"]
check = "http=/"
check_header = { Host = "shop.example" }

[jobs.backup]
command = "true"
volumes = ["uploads", "dumps"]
timeout = "1h"
"""
_PRELUDE: Final = "import json, sys"
_IN_FORMAT_1: Final = """
from waypost._cli.deploy import survey
survey._require_readable = lambda path, **options: None
release = survey.read_release(sys.argv[1], "m1")
print(json.dumps({name: [survey.local_of(release, name).digest] for name in release.programs}))
"""
_WITH_RECORD: Final = """
import pkgutil
for package in "_apps.deploy.on_machine", "_deploy.on_machine", "_deploy":
    try:
        survey = pkgutil.resolve_name(f"waypost.{package}.survey:")
        break
    except ImportError:
        pass
survey._require_readable = lambda path, **options: None
release = survey.read_release(sys.argv[1], "m1")
specs = {name: survey.local_spec_of(release, name, has_data_folder=False) for name in release.programs}
print(json.dumps({name: [spec.digest, *getattr(spec, "earlier_digests", ())] for name, spec in specs.items()}))
"""  # noqa: E501


def digests_of(python: str, script: str, folder: Path) -> dict[str, list[str]]:
    """Return each program's hash, followed by those that the build recognizes as earlier ones."""
    command = [python, "-P", "-c", _PRELUDE + script, str(folder)]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def write_release(folder: Path, text: str) -> None:
    (folder / "services.toml").write_text(text)
    (folder / "start.sh").write_text("exec sleep 1\n")
    (folder / ".env").write_text("SECRET='a b'\nTOKEN=t\nCOUNT=2\nUNUSED=1\n")


@pytest.mark.parametrize("commit", releases.RELEASES[1:], ids=releases.short)
def test_hashes_are_those_of_the_release(commit: str, tmp_path: Path) -> None:
    write_release(tmp_path, _FILE + _SINCE_THE_RECORD)

    earlier = digests_of(releases.python(commit), _WITH_RECORD, tmp_path)
    own = digests_of(sys.executable, _WITH_RECORD, tmp_path)

    assert len(own) == 8
    assert {name: own[name][0] for name in own} == {name: earlier[name][0] for name in earlier}


def test_hashes_of_format_1_are_recognized(tmp_path: Path) -> None:
    write_release(tmp_path, _FILE)

    earlier = digests_of(releases.python(releases.RELEASES[0]), _IN_FORMAT_1, tmp_path)
    own = digests_of(sys.executable, _WITH_RECORD, tmp_path)

    assert len(own) == 6
    assert {name: own[name][1:2] for name in own} == earlier
