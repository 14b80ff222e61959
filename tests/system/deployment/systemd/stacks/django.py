"""The row for Django: the files of its guide, in a project from ``django-admin startproject``.

The project has a form that takes an upload, and a task that writes a copy of it in capitals.
"""

import re
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Final

from tests.support.downloads import cached, installed
from tests.support.pages import Page
from tests.support.systemd_machines import PYTHON, Machine
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.stacks.site import MIRROR, PROJECT, Site, Stack

GUIDE: Final = Page("django.md")
DOMAIN: Final = "shop.local"
"""Caddy signs the certificates for ``.local`` itself, so the Caddyfile needs no change."""
_PACKAGES: Final = (
    "django==6.1.4", "gunicorn==27.0.1", "psycopg[binary]==3.3.11", "dj-database-url==3.2.0",
    "whitenoise==6.12.0", "django-tasks-db==0.13.0",
)  # fmt: skip
_URLS: Final = """
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.http import HttpResponse
from django.middleware.csrf import get_token
from django.tasks import task

from shop.release import NAME


@task
def shout(name):
    text = default_storage.open(name).read().upper()
    default_storage.save(f"loud-{name}", ContentFile(text + b" by " + NAME.encode()))


def upload(request):
    if request.method == "GET":
        return HttpResponse(get_token(request))
    file = request.FILES["file"]
    shout.enqueue(name := default_storage.save(file.name, file))
    return HttpResponse(request.build_absolute_uri(default_storage.url(name)))


urlpatterns += [
    path("", lambda request: HttpResponse(NAME)),
    path("upload", upload),
    path("broken", lambda request: 1 / 0),
]
"""


def _download(folder: Path) -> None:
    pip = sys.executable, "-m", "pip", "download", "--quiet", "--only-binary=:all:"
    # A lock file also has the libraries for Windows.
    subprocess.run([*pip, "--dest", folder, *_PACKAGES, "tzdata"], check=True)
    for wheel in list(folder.glob("*.whl")):
        (project := folder / wheel.name.partition("-")[0].replace("_", "-")).mkdir()
        wheel.rename(project / wheel.name)


def install_tools(site: Site) -> None:
    """Install uv and Python, and fill the mirror."""
    installed("caddy", "caddy")
    installed("pg_ctlcluster", "postgresql")
    site.install(Path(sys.executable).with_name("uv"), "/usr/local/bin/uv")
    python = f"python{sysconfig.get_python_version()}"
    site.machine.run(f"ln -s /opt/python/bin/{python} /usr/local/bin")
    (site.mirror / "simple").symlink_to(cached([sys.version, *_PACKAGES], _download))
    site.machine.write("/etc/uv/uv.toml", f'index = [{{url = "{MIRROR}/simple", default = true}}]')
    # The CPython of conda-forge looks for time zones under its original path, which may be hidden.
    site.set_for_all_units(PYTHONTZPATH="/usr/share/zoneinfo")


def prepare(site: Site) -> None:
    install_tools(site)
    # Writing and deleting the files of Django on a disk would take a third of the test's time.
    for folder in "/var/cache", "/var/lib/waypost-releases":
        site.machine.run(f"mkdir -p {folder}; mount -t tmpfs -o mode=755 tmpfs {folder}")
    site.run(f"export HOME=/tmp; uv init --bare --name shop; {GUIDE.command('uv add')} --no-sync")
    site.run(f"{PYTHON} -m django startproject shop .")

    files = {name: text.replace("example.com", "local") for name, text in GUIDE.files.items()}
    for name, text in ("shop/settings.py", files["shop/settings.py"]), ("shop/urls.py", _URLS):
        files[name] = site.machine.run(f"cat {PROJECT}/{name}") + f"\n{text}"
    postgres = max(Path("/usr/lib/postgresql").glob("*/bin"))
    start = Page("databases.md").files["start-postgres"]
    files["start-postgres"] = re.sub(r"/usr/lib/postgresql/\d+/bin", str(postgres), start)
    site.write(files | {name: Page("operate.md").files[name] for name in ("dump", "restore")})


def edit(site: Site, name: str) -> None:
    site.write({"shop/release.py": f"NAME = {name!r}\n"})


class Visitor:
    """A browser with cookies, which checks the certificate of the gateway on a machine."""

    def __init__(self, machine: Machine, domain: str = DOMAIN) -> None:
        self.url = f"https://{domain}"
        self._machine = machine
        self._curl = (
            f"curl -sS --connect-to ::{machine.address}: -b /tmp/cookies -c /tmp/cookies"
            " --cacert /var/lib/shop*-gateway/caddy/pki/authorities/local/root.crt"
        )

    def curl(self, arguments: str) -> str:
        return self._machine.run(f"{self._curl} {arguments}")

    def get(self, path: str, options: str = "") -> str:
        return self.curl(f"{options} {self.url}{path}")

    def upload(self, name: str) -> str:
        """Send a form with a file that contains its name, and return the worker's copy."""
        self._machine.write(f"/srv/{name}", name)
        form = f"-F csrfmiddlewaretoken={self.get('/upload')} -F file=@/srv/{name}"
        assert self.get("/upload", f"{form} -H 'Origin: {self.url}'") == f"{self.url}/media/{name}"
        poll_until(lambda: self.get(f"/media/loud-{name}"), "the worker runs the task")
        return self.get(f"/media/loud-{name}")


def _call(site: Site) -> str:
    return Visitor(site.machine).get("/")


def _check_first_release(site: Site) -> None:
    visitor = Visitor(site.machine)
    assert visitor.curl(f"-w '%{{redirect_url}}' http://{DOMAIN}/a") == f"{visitor.url}/a"

    login = visitor.get("/admin/login/", "--include")
    assert re.search(r"(?mi)^set-cookie: csrftoken=.*; Secure", login)
    [styles] = re.findall(r"/static/admin/css/base\.\w+\.css", login)
    assert "immutable" in visitor.get(styles, "--fail --head")

    assert visitor.upload("page.html") == "PAGE.HTML by first-release"
    assert "content-security-policy: sandbox" in visitor.get("/media/page.html", "--head")

    assert "ZeroDivisionError" not in visitor.get("/broken")
    poll_until(lambda: "ZeroDivisionError" in site.machine.run("journalctl -t shop-web"))

    def user_of(program: str) -> str:
        return site.run(f"systemctl show --property=User --value 'shop-{program}@*.service'")

    assert user_of("gateway") == "shop-gateway" != user_of("web")


def _check_rollback(site: Site) -> None:
    visitor = Visitor(site.machine)
    assert visitor.get("/media/page.html") == "page.html"
    assert visitor.upload("later.txt") == "LATER.TXT by first-release"


ROWS: Final[list[Stack]] = [
    Stack(
        "django",
        prepare,
        edit,
        _call,
        first_options="--env-file production.env",
        after_first=_check_first_release,
        after_rollback=_check_rollback,
    )
]
