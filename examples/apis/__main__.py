"""Run the demo. The exit code is 0 if all checks passed, and 5 if one failed."""

import sys

from examples.apis.scenario import run_apis_scenario
from waypost._cli.demo import run_demo

sys.exit(run_demo(run_apis_scenario))
