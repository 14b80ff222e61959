"""Which certificates of other people Waypost accepts. curl 7.88 has the same verdicts."""

import asyncio
import ssl
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import waypost
from tests.support.check_targets import Target, ok
from waypost._base.net.tls import verifying_context
from waypost._base.protocol.health_checks import Check
from waypost._client.probes.dialing import PlainDialer
from waypost._client.probes.probe import Probes
from waypost.simple._call import _tls_context

pytestmark = pytest.mark.slow

NEW_KEY = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
NAMES = "subjectAltName=IP:127.0.0.1"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder of certificates without the extensions that RFC 5280 demands."""
    folder = tmp_path_factory.mktemp("certificates")

    def openssl(arguments: str) -> None:
        subprocess.run(["openssl", *arguments.split()], cwd=folder, capture_output=True, check=True)

    for name in ("ca", "other-ca", "self-signed"):
        files = f"-keyout {name}.key -out {name}.pem"
        openssl(f"req -x509 {NEW_KEY} -subj /CN={name} -addext {NAMES} {files}")

    for name, ca, extension in (
        ("leaf", "ca", NAMES),
        ("other-name", "ca", "subjectAltName=DNS:other"),
        ("intermediate", "ca", "basicConstraints=CA:TRUE"),
        ("deep-leaf", "intermediate", NAMES),
    ):
        (folder / "extension").write_text(extension)
        openssl(f"req {NEW_KEY} -subj /CN={name} -keyout {name}.key -out request")
        signer = f"-CA {ca}.pem -CAkey {ca}.key -CAcreateserial"
        openssl(f"x509 -req -in request {signer} -extfile extension -out {name}.pem")
    return folder


@asynccontextmanager
async def serving(folder: Path, name: str) -> AsyncIterator[int]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / f"{name}.pem", folder / f"{name}.key")
    server = await asyncio.start_server(Target(ok()).serve, "127.0.0.1", 0, ssl=context)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()


async def accepts(context: ssl.SSLContext, port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    except ssl.SSLCertVerificationError:
        return False
    writer.transport.abort()
    return True


@pytest.mark.parametrize(
    ("served", "trusted", "is_accepted"),
    [
        ("leaf", "ca", True),
        ("leaf", "leaf", True),
        ("self-signed", "self-signed", True),
        ("deep-leaf", "intermediate", True),
        ("deep-leaf", "ca", False),
        ("leaf", "other-ca", False),
        ("other-name", "ca", False),
    ],
)
async def test_verdict_is_that_of_curl(
    folder: Path, monkeypatch: pytest.MonkeyPatch, served: str, trusted: str, is_accepted: bool
) -> None:
    ca_file = str(folder / f"{trusted}.pem")
    async with serving(folder, served) as port:
        assert await accepts(verifying_context(ca_file), port) == is_accepted

        monkeypatch.setenv("SSL_CERT_FILE", ca_file)
        check = Check("c", kind="http", target=f"https://127.0.0.1:{port}/")
        result = await Probes(PlainDialer()).probe(check)
        assert (result.status == "passing") == is_accepted, result.output
        assert await accepts(_tls_context(), port) == is_accepted


def test_only_one_module_creates_default_contexts() -> None:
    modules = Path(waypost.__file__).parent.rglob("*.py")

    creators = [path.name for path in modules if b"create_default_context(" in path.read_bytes()]

    assert creators == ["tls.py"]
