"""Usage: python -m tests.support.go_image docker|podman WAYPOST_IMAGE NEW_IMAGE"""

import sys

from tests.support.go_image import build_go_image

build_go_image(*sys.argv[1:])
