"""Certificates that ``openssl`` has created, as an operator would provide them."""

import subprocess
from pathlib import Path


class Certificates:
    """The files of a CA, and of a server and a client certificate that it has signed."""

    def __init__(self, directory: Path, ip: str = "127.0.0.1", host: str = "localhost") -> None:
        self.directory = directory
        directory.mkdir()
        self._openssl(
            "req", "-x509", *_NEW_KEY, "ca.key", "-out", "ca.crt", "-subj", "/CN=test ca",
            "-addext", "keyUsage=keyCertSign",  # Python 3.13 and later require it.
        )  # fmt: skip
        for name in ("server", "client"):
            self._openssl(
                "req", *_NEW_KEY, f"{name}.key", "-out", f"{name}.csr", "-subj", f"/CN={name}"
            )
            (directory / "names").write_text(f"subjectAltName=IP:{ip},DNS:{host}\n")
            signed = ("-CA", "ca.crt", "-CAkey", "ca.key", "-CAcreateserial", "-days", "2")
            self._openssl(
                "x509", "-req", "-in", f"{name}.csr", "-out", f"{name}.crt", *signed,
                "-extfile", "names",
            )  # fmt: skip

    def path(self, name: str) -> str:
        return str(self.directory / name)

    def _openssl(self, *arguments: str) -> None:
        done = subprocess.run(
            ["openssl", *arguments], cwd=self.directory, capture_output=True, check=False
        )
        assert done.returncode == 0, done.stderr


_NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout")
