"""Production, staging and a second application with real systemd, on one machine."""

from pathlib import Path

from tests.support.systemd_machines import PYTHON, booted
from tests.system.deployment.systemd.shop import PROGRAM

STAGING_URL = "http://api.service.shop-staging.ns.waypost"
SHOP = f"""
source = "shop"
namespace = "shop"
[services.api]
mtls = "enforced"
[services.api.run]
command = "{PYTHON} -I {PROGRAM} api"
machines = "$HOSTS"
env.PASSWORD = "$PASSWORD"
"""
BLOG = f"""
source = "blog"
[services.api.run]
command = "{PYTHON} -I {PROGRAM} gateway"
port = "$LISTEN"
upstreams.NEXT = "${{SHOP:-http://api.service.shop.ns.waypost}}"
"""


def test_environments_and_applications_stay_apart(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):
        m1.write(PROGRAM, Path(__file__).with_name("program.py").read_text())
        m1.run(f"waypost serve --install --host {m1.address}")
        m1.write("/srv/shop/r1/services.toml", SHOP)
        m1.write("/srv/shop/r1/.env", "HOSTS=m1\nPASSWORD=of-production")
        m1.write("/srv/shop/r1/.env.staging", "HOSTS=all\nPASSWORD=of-staging")
        m1.write("/srv/blog/r1/services.toml", BLOG)
        m1.write("/srv/blog/r1/.env", "LISTEN=81")
        m1.write("/srv/blog/r1/.env.staging", f"LISTEN=82\nSHOP={STAGING_URL}")

        ambient = m1.attempt("WAYPOST_NAMESPACE=staging waypost deploy /srv/shop/r1")
        assert "only --namespace selects an environment" in ambient.err

        for folder in "/srv/blog/r1", "/srv/shop/r1":
            for namespace in "/", "staging":
                with m1.start(f"waypost deploy --namespace {namespace} {folder} 2>&1") as deploy:
                    result = deploy.wait(120)
                assert result.code == 0, result.out

        m1.run("waypost diff --prune --namespace staging /srv/shop/r1/services.toml")
        m1.run("waypost diff --prune /srv/shop/r1/services.toml")

        customer = f"{PYTHON} -I {PROGRAM} customer http://127.0.0.1"
        assert m1.run(f"{customer}:81 1") == "200 gateway=r1 api=r1"
        assert m1.run(f"{customer}:82 1") == "200 gateway=r1 api=r1"

        for source, other in ("blog", "shop-staging"), ("blog.staging", "shop"):
            token = f"/var/lib/waypost-deploy/{source}/api.token"
            assert m1.attempt(f"waypost resolve {other}/api --server @{token}").code == 4

        for user, own in ("shop-api", "of-production"), ("shop.staging-api", "of-staging"):
            pid = m1.run(f"systemctl show --property=MainPID --value '{user}@*'")
            as_user = f"nsenter --target={pid} --mount -S $(id -u {user}) -G $(id -g {user})"
            seen = m1.run(f"{as_user} cat /srv/shop/r1/.env /srv/shop/r1/.env.staging")
            assert seen.count("PASSWORD") == seen.count(own) == 2
