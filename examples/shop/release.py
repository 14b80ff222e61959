"""The settings that a deployment gives each process. Waypost itself reads only ``$WAYPOST``."""

import os

INSTANCE = os.environ.get("SHOP_INSTANCE")
VERSION = os.environ.get("SHOP_VERSION", "1.0")
