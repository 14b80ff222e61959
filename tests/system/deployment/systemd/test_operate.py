"""Follow the recipes of docs/how-to/operate.md, with PostgreSQL on m1 and its callers on m2."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.systemd_machines import booted
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.operate_guide import (
    API,
    CALLERS,
    DATABASES,
    GUIDE,
    POSTGRES,
    block,
    inline,
    pids,
    psql,
)
from tests.system.deployment.systemd.shop import Release, Shop

pytestmark = [
    pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes."),
    pytest.mark.timeout(600),
]


def copy_release(shop: Shop, name: str, api_keys: str = "") -> Release:
    """Copy a release, in which each machine has only its own secrets."""
    database = block(DATABASES, "Run PostgreSQL from the file", "toml")
    dump = block(GUIDE, "Dump a database every night", "toml")
    start = re.sub(r"/usr/lib/postgresql/\d+/bin", str(POSTGRES), DATABASES.files["start-postgres"])
    callers = CALLERS.replace("[services.api.run]\n", f"[services.api.run]\n{api_keys}")
    release = Release(f"/srv/shop/{name}", {})

    for machine in shop.machines:
        machine.write(
            f"{release.folder}/services.toml", f'source = "shop"\n{database}{dump}{callers}'
        )
        machine.write(f"{release.folder}/start-postgres", start)
        machine.write(f"{release.folder}/dump", GUIDE.files["dump"])
        machine.write(f"{release.folder}/api.py", API)

    m1, m2 = shop.machines
    m1.write(f"{release.folder}/.env", "POSTGRES_PASSWORD=old\n", 0o600)
    m2.write(f"{release.folder}/.env", "POSTGRES_PASSWORD=old\nGREETING=hello\n", 0o600)
    return release


def set_variable(shop: Shop, name: str, value: str) -> None:
    """Change the .env of m2."""
    file = f"{shop.accepted.folder}/.env"
    shop.machines[1].run(f"sed -i /^{name}=/d {file}; echo {name}={value} >> {file}")


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    if POSTGRES is None:
        pytest.skip("needs PostgreSQL (apt-get install postgresql)")

    with booted(tmp_path, ["m1", "m2"]) as (m1, m2):
        shop = Shop(m1, [m1, m2], {"db": [m1], "api": [m2], "gateway": [m2], "dump": [m2]})
        shop.install_one_node()
        shop.deploy(copy_release(shop, "r1"))
        m1.run(psql("postgres:old", "CREATE TABLE orders ()"))
        yield shop


def test_settings_and_scale_change_without_loss(shop: Shop) -> None:
    with shop.load() as responses:
        change_setting_and_undo_it(shop)
        scale_up_and_down(shop)

    print(len(responses), "responses")
    assert set(responses) == {"200 gateway=r1 hello", "200 gateway=r1 hi"}


def change_setting_and_undo_it(shop: Shop) -> None:
    for greeting in "hi", "hello":
        set_variable(shop, "GREETING", greeting)
        shop.deploy(shop.accepted)
        assert shop.post("gateway", 3) == {f"200 gateway=r1 {greeting}"}


def scale_up_and_down(shop: Shop) -> None:
    m2 = shop.machines[1]
    first = pids(m2, "api")

    set_variable(shop, "API_REPLICAS", "2")
    shop.deploy(shop.accepted)
    assert pids(m2, "api") > first

    set_variable(shop, "API_REPLICAS", "1")
    shop.deploy(shop.accepted)
    assert pids(m2, "api") == first


def test_limit_dump_and_cleanups(shop: Shop) -> None:
    limit_memory(shop)
    delete_old_releases(shop)
    clean_up_after_compromise(shop)
    dump_and_restore(shop)


def limit_memory(shop: Shop) -> None:
    """Check the units that get the limit. These machines may lack the controller to enforce it."""
    m2 = shop.machines[1]
    shop.deploy(copy_release(shop, "r2", block(GUIDE, "Limit a program's memory", "toml")))

    limit = "systemctl show -p MemoryMax --value"
    assert m2.run(f"{limit} 'shop-api@*'") == str(500 << 20)
    assert m2.run(f"{limit} 'shop-gateway@*'") == "infinity"

    (killed,) = pids(m2, "api")
    m2.run(f"kill -KILL $(cat /proc/{killed}/task/*/children)")
    poll_until(lambda: pids(m2, "api").isdisjoint({killed, "0"}))
    poll_until(lambda: shop.post("gateway") == {"200 gateway=r1 hello"})


def delete_old_releases(shop: Shop) -> None:
    shop.deploy(copy_release(shop, "r3"))

    listing = block(GUIDE, "Delete old releases", "sh")
    in_use = [re.findall(r"/srv/shop/(\w+)", machine.run(listing)) for machine in shop.machines]
    assert in_use == [["r1"], ["r1", "r3"]]

    for machine in shop.machines:
        machine.run("rm -r /srv/shop/r2")


def clean_up_after_compromise(shop: Shop) -> None:
    m1, m2 = shop.machines
    m2.run("cp /run/credentials/shop-api@*/waypost /srv/stolen; touch /var/cache/shop-api/planted")
    theft = "waypost resolve db --server @/srv/stolen"
    m2.run(theft)

    m2.run(inline("systemctl stop 'shop-api@*' &&"))
    m1.run(inline("waypost revoke"))
    set_variable(shop, "GREETING", "clean")
    shop.deploy(shop.accepted, options="--now --restart api")

    assert m2.attempt(theft).code == 4
    assert not (m2.disk / "var/cache/shop-api/planted").exists()
    assert shop.post("gateway", 3) == {"200 gateway=r1 clean"}


def dump_and_restore(shop: Shop) -> None:
    m1, m2 = shop.machines
    count = psql("postgres:old", "SELECT count(*) FROM orders")
    dumped = m1.run(count)
    m2.run("systemctl start --all --state=loaded 'shop-dump@*.service'")
    (file,) = (m2.disk / "var/lib/shop-dump").glob("*.dump")
    m1.run(psql("postgres:old", "DELETE FROM orders"))

    section = GUIDE.section("Dump a database every night").replace("Mon.dump", file.name)
    m1.write("/srv/restore", GUIDE.files["restore"])
    for command in re.findall(r"(?m)^waypost (?:logs|exec) .*", section):
        m1.run(f"HOME=/srv; cd /srv; {command}")
    assert m1.run(count) == dumped != "0"
