"""The rows for Spring Boot, Go and Cargo."""

import json
import re
import subprocess
from pathlib import Path
from typing import Final

from tests.support.downloads import cached, installed
from tests.support.pages import Page
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.stacks.site import MIRROR, Site, Stack

_SPRING: Final = Page("spring-boot.md")
_ORDERS: Final = "src/main/java/com/example/Orders.java"
_SLOW: Final = """
package com.example;

import org.springframework.web.bind.annotation.*;

@RestController
class Slow {
    @GetMapping("/slow")
    String slow() throws InterruptedException {
        System.out.println("A slow request has begun.");
        while (!isStopping) Thread.sleep(50);
        Thread.sleep(2000);
        return "finished";
    }

    volatile boolean isStopping;

    Slow() {
        Runtime.getRuntime().addShutdownHook(new Thread(() -> isStopping = true));
    }
}
"""
_HOME: Final = """
void main(String[] args) throws Exception {
    var home = System.getProperty("user.home");
    Files.writeString(Path.of(home, "written"), "");
    IO.println("home of " + args[0] + ": " + home + " " + System.getenv("HOME"));
    if (args.length > 1) Thread.sleep(Long.MAX_VALUE);
}
"""
_HOMES: Final = """
source = "homes"
build = "javac Home.java && java Home build"

[workers]
plain = { command = "java Home plain stay", machines = "all" }
keeper = { command = "java Home keeper stay", machines = "all", data = true }
left = { command = "java Home left stay", machines = "all", volumes = ["files"] }
right = { command = "java Home right stay", machines = "all", volumes = ["files"], data = true }
"""

_SERVICES: Final = """
source = "shop"
build = "{build}"

[services.api]
mtls = "enforced"
run = {{ command = "{command}", check = "http=/", machines = "all" }}
"""
_GO_MODULE: Final = "module shop\n\ngo 1.27\n\nrequire github.com/go-chi/chi/v5 v5.5.0\n"
_GO: Final = """
package main

import (
    "log"
    "net/http"
    "os"

    "github.com/go-chi/chi/v5"
)

func main() {
    router := chi.NewRouter()
    router.Get("/", func(w http.ResponseWriter, _ *http.Request) { w.Write([]byte("Hello")) })
    log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), router))
}
"""
_CRATE: Final = """
package = { name = "api", edition = "2024" }
dependencies = { tiny_http = "=0.12.4" }
"""
_RUST: Final = """
fn main() {
    let port = std::env::var("PORT").unwrap();
    let server = tiny_http::Server::http(format!("127.0.0.1:{port}")).unwrap();
    for request in server.incoming_requests() {
        let _ = request.respond(tiny_http::Response::from_string("Hello"));
    }
}
"""


def _downloaded(files: dict[str, str], script: str) -> Path:
    """Return a folder of the host in which a script has downloaded the packages of a project."""

    def fill(folder: Path) -> None:
        for name, text in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text)
        subprocess.run(["sh", "-ec", script], cwd=folder, check=True)

    return cached([script, *files.values()], fill)


def _install_tool(site: Site, program: Path | str) -> None:
    """Link a program into /usr/local/bin, and install the folder above its ``bin``."""
    path = Path(program).resolve()
    is_visible = path.is_relative_to("/usr") and not path.is_relative_to("/usr/local")
    home = path.parents[1] if is_visible else Path("/opt", path.parents[1].name)
    if not is_visible and not (site.machine.disk / home.relative_to("/")).exists():
        site.install(path.parents[1], str(home))
    site.machine.run(f"ln -s {home}/bin/{path.name} /usr/local/bin")


def _output(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


def _services(project: str, command: str) -> str:
    """Return a file with the ``build`` that the deploy guide gives for a kind of project."""
    (build,) = re.findall(rf'(?m)^\| {project} \| `"(.*?)"`', Page("deploy.md").text)
    return _SERVICES.format(build=build, command=command)


def _prepare_spring(site: Site) -> None:
    for program in "java", "javac":
        _install_tool(site, installed(program, "default-jdk-headless"))
    _install_tool(site, installed("mvn", "maven"))

    files = {name: _SPRING.files[name] for name in ("pom.xml", _ORDERS)}
    folder = _downloaded(files, "mvn -B -q -DskipTests -Dmaven.repo.local=packages package")
    (site.mirror / "maven").symlink_to(folder / "packages")
    mirror = f"<id>test</id><mirrorOf>*</mirrorOf><url>{MIRROR}/maven</url>"
    settings = f"<settings><mirrors><mirror>{mirror}</mirror></mirrors></settings>"
    site.machine.write("/etc/maven.xml", settings)
    site.set_for_all_units(MAVEN_ARGS="--settings /etc/maven.xml")

    site.write(_SPRING.files | {_ORDERS.replace("Orders", "Slow"): _SLOW})
    site.machine.run(f"cd /run; {_SPRING.command('waypost allow')}")


def _check_spring(site: Site) -> None:
    _check_graceful_stop(site)
    _check_java_homes(site)


def _check_graceful_stop(site: Site) -> None:
    """Restart the service during a request that ends only after the JVM has got its signal."""
    with site.machine.start(f"cd /run; {_SPRING.command('waypost run')}slow") as caller:
        poll_until(lambda: "slow request" in site.machine.run("journalctl -t shop-orders"))
        site.run(f"{_SPRING.command('waypost deploy')} --restart orders")
        assert caller.wait().out == "finished", caller

    assert "Graceful shutdown complete" in site.machine.run("journalctl -t shop-orders")
    assert not site.machine.run("systemctl list-units --failed --no-legend")


def _check_java_homes(site: Site) -> None:
    site.machine.write("/srv/homes/Home.java", _HOME)
    site.machine.write("/srv/homes/services.toml", _HOMES)
    output = site.run("cd /srv/homes; git init -q; waypost deploy --ssh m1 --from .")
    output += site.machine.run("journalctl -o cat")

    found = re.findall(r"home of (\w+): (\S+) (\S+)", output)
    assert all(of_java == of_shell for _, of_java, of_shell in found), found
    homes = {name: home for name, home, _ in found}
    assert homes.keys() == {"build", "plain", "keeper", "left", "right"}, found
    assert (homes["keeper"], homes["right"]) == ("/var/lib/homes-keeper", "/var/lib/homes-right")
    assert re.fullmatch(r"/var/cache/homes-vol-\w+/homes-left", homes["left"]), found


def _prepare_go(site: Site) -> None:
    _install_tool(site, f"{_output(installed('go', 'golang-go'), 'env', 'GOROOT')}/bin/go")

    files = {"go.mod": _GO_MODULE, "cmd/api/main.go": _GO}
    folder = _downloaded(files, "GOMODCACHE=$PWD/.packages GOFLAGS=-modcacherw go mod tidy")
    (site.mirror / "go").symlink_to(folder / ".packages/cache/download")
    site.set_for_all_units(GOPROXY=f"{MIRROR}/go")

    site.write({name: (folder / name).read_text() for name in ("go.mod", "go.sum")})
    site.write({"services.toml": _services("Go", "bin/api")})


def _prepare_cargo(site: Site) -> None:
    installed("cc", "gcc")
    toolchain = _output(installed("rustc", "cargo"), "--print", "sysroot")
    for program in "cargo", "rustc":
        _install_tool(site, f"{toolchain}/bin/{program}")

    files = {"Cargo.toml": _CRATE, "src/main.rs": _RUST}
    folder = _downloaded(files, "CARGO_HOME=$PWD/packages cargo fetch")
    (crates,) = folder.glob("packages/registry/cache/*")
    (site.mirror / "crates").symlink_to(crates)
    downloads = {"dl": MIRROR + "/crates/{crate}-{version}.crate"}
    (site.mirror / "config.json").write_text(json.dumps(downloads))

    # Cargo caches each line of an index file between two null bytes.
    (index,) = folder.glob("packages/registry/index/*/.cache")
    for file in filter(Path.is_file, index.rglob("*")):
        (copy := site.mirror / file.relative_to(index)).parent.mkdir(parents=True, exist_ok=True)
        copy.write_bytes(b"\n".join(re.findall(rb'(?<=\0)\{"[^\0]+', file.read_bytes())))
    source = f'crates-io.replace-with = "test"\ntest.registry = "sparse+{MIRROR}/"'
    site.machine.write("/var/.cargo/config.toml", f"[source]\n{source}")

    site.write({name: (folder / name).read_text() for name in ("Cargo.toml", "Cargo.lock")})
    site.write({"services.toml": _services("Rust", "target/release/api")})


ROWS: Final = [
    Stack(
        "spring-boot",
        _prepare_spring,
        lambda site, text: site.write({_ORDERS: _SPRING.files[_ORDERS].replace("Hello", text)}),
        lambda site: site.machine.run(f"cd /run; {_SPRING.command('waypost run')}"),
        deploy=_SPRING.command("waypost deploy"),
        after_first=_check_spring,
    ),
    Stack(
        "go",
        _prepare_go,
        lambda site, text: site.write({"cmd/api/main.go": _GO.replace("Hello", text)}),
        lambda site: site.get("api"),
    ),
    Stack(
        "cargo",
        _prepare_cargo,
        lambda site, text: site.write({"src/main.rs": _RUST.replace("Hello", text)}),
        lambda site: site.get("api"),
    ),
]
