#!/usr/bin/env bash
# ddtrace 4.16.1 on CPython 3.11: if gevent is merely installed, ddtrace-run unloads the modules that
# it has imported, including asyncio. The C futures keep the CancelledError class of that first
# import, so the program's asyncio does not recognize its own cancellations.
#
# Observed: an expired asyncio.wait_for raises TimeoutError under ddtrace-run. After installing gevent
# 25.9.1, which the program never imports, it raises a CancelledError instead.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3.11 -m venv "$folder"
export PATH="$folder/bin:$PATH" DD_INSTRUMENTATION_TELEMETRY_ENABLED=0 DD_REMOTE_CONFIGURATION_ENABLED=0
program='
import asyncio
try:
    asyncio.run(asyncio.wait_for(asyncio.sleep(5), 0.01))
except BaseException as error:
    print(type(error).__name__)
'
pip install --quiet ddtrace==4.16.1
without=$(ddtrace-run python -c "$program")
pip install --quiet gevent==25.9.1
with=$(ddtrace-run python -c "$program")
echo "without gevent: $without, with gevent: $with"
[ "$without $with" = "TimeoutError CancelledError" ]
