"""Volumes and temporary paths, with real users and mounts."""

from pathlib import Path

import pytest

from tests.support.systemd_machines import PYTHON, Machine, booted

pytestmark = [
    pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes."),
    pytest.mark.timeout(600),
]

WRITER = f"""
cat storage/shipped tmp/pids/shipped
(umask 077; echo "private note" >storage/note)
mkdir storage/made tmp/made
{PYTHON} -I -c 'import shutil; shutil.copystat("storage/made", "tmp/made")'
for folder in storage tmp; do ln -s /srv/victim $folder/link; done
"""
READER = "grep -x 'private note' storage/note; touch $HOME/file public/new/file; cat .env"
STRANGER = """
test ! -e storage/note
if ls /var/lib/waypost-volumes/shop; then exit 1; fi
test "$(id -u)" != "$(cat /var/lib/writer-id)"
"""
VOLUME = "/var/lib/waypost-volumes/shop/storage"


def write_release(machine: Machine, name: str, jobs: dict[str, tuple[str, str]]) -> str:
    """Write a release with some jobs, of which each has a script and further keys."""
    folder = f"/srv/{name}"
    text = 'source = "shop"\n'
    for job, (script, keys) in jobs.items():
        text += f'[jobs.{job}]\ncommand = "sh -e {job}.sh"\n{keys}\n'
        machine.write(f"{folder}/{job}.sh", script)

    machine.write(f"{folder}/services.toml", text)
    for path in ".env", "storage/shipped", "tmp/pids/shipped":
        machine.write(f"{folder}/{path}", "")
    machine.run(f"chmod -R g+s {folder}/storage {folder}/tmp")
    return folder


def test_only_the_programs_that_name_a_volume_share_it(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):
        m1.run(f"waypost serve --install --host {m1.address}")
        m1.write("/srv/victim/file", "")

        careless = write_release(m1, "r0", {"writer": (WRITER, "")})
        result = m1.attempt(f"waypost deploy {careless} 2>&1")
        assert 'as in volumes = ["storage"]' in result.out

        writer = WRITER, 'volumes = ["storage"]\ntemporary = ["tmp"]'
        m1.run(f"waypost deploy {write_release(m1, 'r1', {'writer': writer})}")
        m1.run(f"stat -c %u {VOLUME} >/var/lib/writer-id")

        # A restore gives the files to root, and the deploy gives them back.
        m1.run(f"chown -hR root: {VOLUME}")
        jobs = {
            "reader": (READER, 'volumes = ["storage", "public/new"]'),
            "stranger": (STRANGER, 'volumes = ["other"]'),
        }
        m1.run(f"waypost deploy {write_release(m1, 'r2', jobs)}")

        assert m1.run("stat -c %U /srv/victim /srv/victim/file").split() == ["root", "root"]
        assert not m1.run("ls /var/lib/waypost-deploy/shop/temporary")
        assert m1.run("ls /srv/r1/storage") == "shipped"
