#!/usr/bin/env bash
# cryptography 43.0.3 cannot read the extensions of a certificate if one of them has a UUID-based
# object identifier (2.25.N, ITU-T X.667). That is the standard way to get an identifier for a private
# extension without registering one. The standard library's ssl module accepts the same certificate,
# and so does cryptography 44.0.0. pyOpenSSL 24.0 to 24.2 require a cryptography older than 44.
#
# Output seen:
#   44.0.0: ssl accepts the certificate, and cryptography reads its extension
#   43.0.3: ssl accepts the certificate, and cryptography raises ValueError
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv venv

cat > write.py <<'PYTHON'
import datetime
import uuid
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

key = ec.generate_private_key(ec.SECP256R1())
name = x509.Name.from_rfc4514_string("CN=example")
oid = x509.ObjectIdentifier(f"2.25.{uuid.uuid5(uuid.NAMESPACE_DNS, 'example.org').int}")
start, end = datetime.datetime(2020, 1, 1), datetime.datetime(2040, 1, 1)
builder = x509.CertificateBuilder(name, name, key.public_key(), 1, start, end)
builder = builder.add_extension(x509.UnrecognizedExtension(oid, b"\x05\x00"), critical=False)
certificate = builder.sign(key, hashes.SHA256())
Path("cert.pem").write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
PYTHON

cat > read.py <<'PYTHON'
import ssl
from pathlib import Path

import cryptography
from cryptography import x509

ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations("cert.pem")
try:
    (extension,) = x509.load_pem_x509_certificate(Path("cert.pem").read_bytes()).extensions
    result = "reads its extension"
except ValueError:
    result = "raises ValueError"
print(f"{cryptography.__version__}: ssl accepts the certificate, and cryptography {result}")
PYTHON

venv/bin/pip install --quiet --disable-pip-version-check cryptography==44.0.0
venv/bin/python write.py
venv/bin/python read.py | tee output
venv/bin/pip install --quiet --disable-pip-version-check cryptography==43.0.3
venv/bin/python read.py | tee -a output

diff - output <<'EXPECTED'
44.0.0: ssl accepts the certificate, and cryptography reads its extension
43.0.3: ssl accepts the certificate, and cryptography raises ValueError
EXPECTED
