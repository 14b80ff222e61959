"""The real deploy of the gate, on one machine with a node and one without."""

import json
from pathlib import Path

from tests.support.systemd_machines import PYTHON, Machine, booted
from tests.system.deployment.systemd.shop import OTHER_SECRET, PROGRAM, SECRET, Shop


def test_good_release_is_accepted_and_faulty_one_undoes_itself(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1", "m2"]) as (m1, m2):
        shop = Shop(m1, [m1, m2], {"migrate": [m1], "api": [m1, m2], "gateway": [m2]})
        shop.install_one_node()
        shop.deploy(shop.release())
        check_isolation(m2)
        check_mutual_tls(m1)
        node = m1.run("systemctl show --property=MainPID --value waypost")
        assert m1.run(f"stat --format=%U /proc/{node}") == "waypost"

        with shop.load() as responses:
            output = shop.deploy(shop.release("api", hold_s=12))
        assert set(responses) == {"200 gateway=r1 api=r1", "200 gateway=r1 api=r2"}
        assert ": unchanged" in output

        # The rejection ends the hold early.
        with shop.load() as responses:
            output = shop.deploy(shop.release("api", fault="errors", hold_s=120), code=5)
        assert ": rejected." in output
        assert set(responses) == {"200 gateway=r1 api=r2", "500 gateway=r1 api=r3 faulty"}
        shop.expect_serving(shop.accepted.versions)


def check_isolation(machine: Machine) -> None:
    """Check that ``api`` is not root, and can read only its own secrets."""
    pid = machine.run("systemctl show --property=MainPID --value 'shop-api@*'")
    assert machine.run(f"stat --format=%U /proc/{pid}") == "shop-api"
    as_api = f"nsenter --target={pid} --mount -S $(id -u shop-api) -G $(id -g shop-api)"
    assert machine.run(f"{as_api} cat /run/credentials/shop-api@*/waypost")
    own = machine.run(f"{as_api} cat /srv/shop/r1/.env")
    assert SECRET in own
    assert OTHER_SECRET not in own
    tokens = "/var/lib/waypost-deploy/shop/gateway.token", "/run/credentials/shop-gateway@*/waypost"
    for file in "/srv/shop/r1/.env", "/etc/waypost.token", *tokens:
        assert machine.run(f"cat {file}")
        as_user = "setpriv --reuid=shop-api --regid=shop-api --clear-groups"
        assert "Permission denied" in machine.attempt(f"{as_user} cat {file}").err
    assert SECRET not in machine.run("cat /etc/systemd/system/shop-*.*; journalctl")


def check_mutual_tls(machine: Machine) -> None:
    instances = json.loads(machine.run("waypost resolve api --json"))["instances"]
    (port,) = (each["port"] for each in instances if each["host"] == "10.0.0.2")
    response = machine.run(f"{PYTHON} -I {PROGRAM} customer http://10.0.0.2:{port}/1 1")
    assert "api=" not in response
    assert "ConnectionRefused" not in response
