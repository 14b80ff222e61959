"""Entry point for ``python -m waypost``."""

import sys

from waypost._cli.main import main

sys.exit(main())
