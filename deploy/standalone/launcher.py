"""The ``waypost`` command for an image of any Linux distribution. See ``build.py``."""

import os
import ssl
import sys
from contextlib import suppress
from pathlib import Path

from waypost._cli.main import main

CA_FILES = (
    Path("/etc/ssl/certs/ca-certificates.crt"),  # Debian, Ubuntu, Alpine and distroless
    Path("/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"),  # Red Hat and Amazon Linux
    Path("/etc/ssl/ca-bundle.pem"),  # SUSE
)


def use_ca_file_of_image() -> None:
    """Replace OpenSSL's default paths, which exist only in the distribution that compiled it."""
    path = next(filter(os.path.exists, CA_FILES), None)
    if path and os.environ.keys().isdisjoint(("SSL_CERT_FILE", "SSL_CERT_DIR")):
        # Setting $SSL_CERT_FILE instead would also affect the program.
        ssl.SSLContext.set_default_verify_paths = lambda self: self.load_verify_locations(path)


def restore_locale_variable() -> None:
    """Undo Python's change of ``$LC_CTYPE`` (PEP 538), which the program would inherit."""
    with suppress(OSError):
        original = Path("/proc/self/environ").read_bytes().split(b"\0")
        os.environ.pop("LC_CTYPE", None)
        for entry in original:
            name, _, value = entry.partition(b"=")
            if name == b"LC_CTYPE":
                os.environb[name] = value


use_ca_file_of_image()
restore_locale_variable()
sys.exit(main())
