"""The settings that a deployment gives each process. Waypost does not read these variables."""

import os

INSTANCE = os.environ.get("SHOP_INSTANCE")
VERSION = os.environ.get("SHOP_VERSION", "1.0")
