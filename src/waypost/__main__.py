"""``python -m waypost`` is ``waypost``."""

import sys

from waypost._cli.main import main

sys.exit(main())
