"""Production, staging and a second application with real systemd, on one machine."""

from pathlib import Path

import pytest

from tests.support.systemd_machines import PYTHON, booted
from tests.system.deployment.systemd.shop import PROGRAM

pytestmark = pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")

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
UPLOADS = f"""
source = "shop"
namespace = "shop"
[services.api]
mtls = "enforced"
[services.api.run]
command = "{PYTHON} -I {PROGRAM} api"
env.PASSWORD = "$PASSWORD"
volumes = ["storage"]
temporary = ["tmp"]
[jobs.migrate]
command = "true"
env.PASSWORD = "$PASSWORD"
calls = ["api"]
volumes = ["storage"]
temporary = ["tmp"]
"""
CALLER = """
source = "blog"
workers.feed = { command = "sleep 1000", calls = ["shop/api"] }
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


def test_daily_work_on_staging_leaves_production_alone(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):

        def deploy(options: str, code: int = 0) -> str:
            with m1.start(f"waypost deploy {options} /srv/shop/r1 2>&1") as command:
                result = command.wait(120)
            assert result.code == code, result.out
            return result.out

        def in_staging(program: str, script: str) -> str:
            return m1.run(f"waypost exec --namespace staging {program} -- sh -ec '{script}'")

        m1.write(PROGRAM, Path(__file__).with_name("program.py").read_text())
        m1.run(f"waypost serve --install --host {m1.address}")
        m1.write("/srv/shop/r1/services.toml", UPLOADS)
        m1.write("/srv/shop/r1/.env", "PASSWORD=of-production")
        m1.write("/srv/shop/r1/.env.staging", "PASSWORD=of-staging")
        m1.write("/srv/blog/services.toml", CALLER)

        deploy("")
        m1.write("/srv/blog/alone.toml", CALLER.replace('"shop/api"', ""))
        m1.run("waypost apply /srv/blog/services.toml")
        m1.run("waypost apply --namespace staging /srv/blog/alone.toml")
        m1.run("waypost exec shop/api -- sh -c 'echo $PASSWORD >storage/upload'")
        process_of_production = "systemctl show --property=MainPID --value 'shop-api@r1*'"
        pid = m1.run(process_of_production)
        entries = m1.run("waypost export")

        deploy("--namespace staging")
        in_staging("migrate", "umask 077; echo $PASSWORD >>storage/upload; touch tmp/of-job")
        assert in_staging("api", "touch tmp/old; cat storage/upload") == "of-staging"
        assert in_staging("api", "ls tmp") == "old"
        assert "shop-staging/api" in in_staging("migrate", "waypost resolve api --json")
        assert " shop-staging/api " in m1.run("waypost logs --namespace staging")
        assert "staging" not in m1.run("waypost logs --namespace shop")

        assert ": restarted" in deploy("--namespace staging --restart api")
        assert in_staging("api", "ls tmp; cat storage/upload") == "of-staging"

        # The caller in production does not need staging.
        removal = "--namespace staging --remove"
        assert "The volume storage stays in" in deploy(f"{removal} --dry-run")
        assert "shop.staging, in the namespace shop-staging" in deploy(f"{removal} --dry-run")
        m1.run("waypost apply --namespace staging /srv/blog/services.toml")
        assert "staging.feed of blog.staging" in deploy(removal, code=4)

        m1.run("waypost apply --namespace staging /srv/blog/alone.toml")
        deploy(removal)

        assert not m1.run("find /etc/systemd/system -name 'shop.staging*'")
        assert not m1.run("ls /var/lib/waypost-deploy/shop.staging/temporary")
        assert m1.run("cat /var/lib/waypost-volumes/shop.staging/storage/upload") == "of-staging"
        assert m1.run("waypost exec shop/api -- cat storage/upload") == "of-production"
        assert m1.run(process_of_production) == pid
        assert m1.run("waypost export") == entries
