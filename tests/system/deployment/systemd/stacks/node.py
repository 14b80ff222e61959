"""The rows for npm, pnpm and Yarn, which have the files of the guide to Node.js."""

import json
import re
import shutil
import subprocess
from functools import partial
from pathlib import Path
from typing import Final

from tests.support.downloads import cached, from_npm, installed
from tests.support.pages import Page
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.stacks.site import MIRROR, Site, Stack

GUIDE: Final = Page("node.md")
EXPRESS: Final = "express@5.3.0"
TOOLS: Final = "pnpm@12.32.0", "@yarnpkg/cli-dist@4.19.0"
PNPM_10: Final = "pnpm@10.34.11"
REGISTRY: Final = {
    "npm_config_registry": MIRROR,
    "pnpm_config_registry": MIRROR,
    "YARN_NPM_REGISTRY_SERVER": MIRROR,
    "YARN_UNSAFE_HTTP_WHITELIST": "127.0.0.1",
    "YARN_ENABLE_TELEMETRY": "0",
}
RELEASES: Final = "/var/lib/waypost-releases/shop"
ROUTES: Final = """
app.get("/env/:name", (request, response) => response.send(process.env[request.params.name]));
app.get("/slow", (request, response) => {
  console.log("The slow request has begun.");
  response.flushHeaders();
  process.once("SIGTERM", () => setTimeout(() => response.end("finished"), 1000));
});
"""


def installed_globally(*packages: str) -> Path:
    """Return the prefix into which the guide's command has installed these packages."""
    command = GUIDE.command("npm install --global").split()[:4]

    def install(prefix: Path) -> None:
        subprocess.run([*command, "--prefix", prefix, *packages], check=True)

    return cached([*command, *packages], install)


def install_tools(site: Site) -> None:
    node = installed("node", "nodejs")
    site.install(node, "/usr/local/bin/node")
    libraries = subprocess.check_output(["ldd", node], text=True)
    for name, path in re.findall(r"(\S+) => (/(?:opt|usr/local)/\S+)", libraries):
        site.install(path, f"/usr/local/lib/{name}")
    npm = Path(installed("npm", "npm")).resolve().parents[1]
    site.install(npm, "/usr/local/lib/node_modules/npm")
    site.install(installed_globally(*TOOLS), "/opt/node")
    site.run(
        "ldconfig; ln -s /opt/node/bin/* /usr/local/bin;"
        "ln -s ../lib/node_modules/npm/bin/npm-cli.js /usr/local/bin/npm"
    )


def fill_mirror(folder: Path) -> None:
    """Make a registry that has Express and its dependencies."""
    project = from_npm(EXPRESS)
    paths = json.loads((project / "package-lock.json").read_text())["packages"]
    manifests = [
        json.loads((project / each / "package.json").read_text()) for each in paths if each
    ]
    by_id = {f"{each['name']}@{each['version']}": each for each in manifests}

    packed = subprocess.check_output(["npm", "pack", "--json", *by_id], cwd=folder)
    for tarball in json.loads(packed):
        name, version = tarball["name"], tarball["version"]
        dist = {"tarball": f"{MIRROR}/{tarball['filename']}", "integrity": tarball["integrity"]}
        (index := folder / name / "index.html").parent.mkdir(parents=True, exist_ok=True)
        package = json.loads(index.read_text() if index.exists() else '{"versions":{},"time":{}}')
        package["versions"][version] = by_id[tarball["id"]] | {"dist": dist}
        package["time"][version] = "2020-01-01T00:00:00Z"  # pnpm and Yarn refuse a new version.
        index.write_text(json.dumps(package | {"name": name, "dist-tags": {"latest": version}}))


def services_for(tool: str) -> str:
    """Return the guide's services.toml, with the two lines from its table."""
    build, command, _ = re.findall(r"`(.+?)`", GUIDE.command(f"| {tool} |"))
    return GUIDE.files["services.toml"].replace("npm ci", build).replace("npm start", command)


def prepare_machine(site: Site) -> None:
    install_tools(site)
    shutil.copytree(cached([EXPRESS, MIRROR], fill_mirror), site.mirror, dirs_exist_ok=True)
    site.set_for_all_units(**REGISTRY)


def on_laptop(site: Site, script: str) -> None:
    variables = " ".join(f"{name}={value}" for name, value in REGISTRY.items())
    site.run(f"export HOME=/var/tmp {variables}; {script}")


def prepare(tool: str, site: Site) -> None:
    prepare_machine(site)
    site.write(GUIDE.files | {"services.toml": services_for(tool)})
    on_laptop(site, f"{tool.lower()} install")


def prepare_pnpm_10(site: Site) -> None:
    """Build with the pnpm 10 that the project names, and start with the machine's newer one.

    The project is in a subfolder, because only there would pnpm 10 put its store into the release.
    """
    prepare_machine(site)
    site.install(installed_globally(PNPM_10), "/opt/pnpm-10")
    install = "cd web && /opt/pnpm-10/bin/pnpm install"
    services = services_for("pnpm").replace("pnpm install", install) + 'directory = "web"\n'
    package = json.loads(GUIDE.files["package.json"]) | {"packageManager": PNPM_10}
    files = {"services.toml": services, "web/package.json": json.dumps(package)}
    site.write(files | {".gitignore": GUIDE.files[".gitignore"]})
    on_laptop(site, install)


def edit(site: Site, text: str, file: str = "server.js") -> None:
    site.write({file: GUIDE.files["server.js"].replace("Hello", text) + ROUTES})


def call(site: Site) -> str:
    return site.get("web", "/")


def stop_during_a_request(site: Site) -> None:
    """The request ends a second after the server itself has got SIGTERM."""
    port = site.get("web", "/env/PORT")
    with site.machine.start(f"curl -sS http://127.0.0.1:{port}/slow") as request:
        poll_until(lambda: "has begun" in site.machine.run("journalctl -t shop-web"))
        site.run("systemctl stop 'shop-web@*'")
        assert request.wait().out == "finished"
    assert not site.run("systemctl list-units --failed --no-legend 'shop-*'")


def override_the_defaults(site: Site) -> None:
    name = "pnpm_config_pm_on_fail"
    assert site.get("web", f"/env/{name}") == "ignore"
    assert not site.run(f"find {RELEASES} -name own-store")

    services = services_for("pnpm").replace("NODE_ENV", f'{name} = "warn", NODE_ENV')
    services = services.replace("pnpm install", "pnpm_config_store_dir=own-store pnpm install")
    site.write({"services.toml": services})
    with site.serving_mirror():
        site.run(f"{GUIDE.command('waypost deploy')} --now")
    assert site.get("web", f"/env/{name}") == "warn"
    assert site.run(f"find {RELEASES} -name own-store")


def check_pnpm(site: Site) -> None:
    override_the_defaults(site)
    stop_during_a_request(site)


def row(tool: str) -> Stack:
    return Stack(
        tool.lower(),
        partial(prepare, tool),
        edit,
        call,
        GUIDE.command("waypost deploy"),
        after_rollback=stop_during_a_request,
    )


ROWS: Final = [
    row("npm"),
    row("pnpm")._replace(after_rollback=check_pnpm),
    row("Yarn"),
    Stack("pnpm-10", prepare_pnpm_10, partial(edit, file="web/server.js"), call),
]
