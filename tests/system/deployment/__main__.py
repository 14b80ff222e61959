"""The entry point. See "The whole deployment" in design/testing.md."""

import signal
import sys

from tests.system.deployment.command import main

# Both signals must stop the jobs. A shell starts background commands with SIGINT ignored.
for number in signal.SIGINT, signal.SIGTERM:
    signal.signal(number, signal.default_int_handler)
sys.exit(main())
