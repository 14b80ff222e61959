"""The version from 'waypost run --version', so that one file can act as several releases."""

import os

VERSION = os.environ.get("WAYPOST_VERSION", "1.0")
