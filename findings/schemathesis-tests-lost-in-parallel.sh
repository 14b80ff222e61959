#!/usr/bin/env bash
# When pytest 9.2 runs Schemathesis tests in parallel, it silently skips some and the run passes.
#
# Versions: schemathesis 4.32.5, pytest-xdist 3.9.0, pytest 9.2.0 (9.1.1 is not affected).
#
# Schemathesis generates one test per API operation and includes the operation in the test name.
# pytest 9.2 builds the test id from the function's original name and parameters instead, so all
# operations share one id. A serial run still executes them all. With pytest-xdist's --dist loadgroup,
# loadscope or loadfile, tests are queued by id, so only one operation is tested and the exit code is
# 0. The only symptom is that fewer tests pass than were collected.
#
# Observed:
#   pytest 9.1.1: 2 workers [3 items], 3 passed, exit code 0
#   pytest 9.2.0: 2 workers [3 items], 1 passed, exit code 0
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check schemathesis==4.32.5 pytest-xdist==3.9.0 pytest==9.2.0

cat > test_api.py <<'PYTHON'
import schemathesis

ANSWERS = {"responses": {"200": {"description": "OK"}}}
schema = schemathesis.openapi.from_dict(
    {
        "openapi": "3.0.3",
        "info": {"title": "Pets", "version": "1"},
        "paths": {"/cats": {"get": ANSWERS}, "/dogs": {"get": ANSWERS, "post": ANSWERS}},
    }
)


@schema.parametrize()
def test_each_operation(case):
    assert case.path in ("/cats", "/dogs")
PYTHON

seen() {  # the version of pytest -> what its run said
  venv/bin/pip install --quiet --disable-pip-version-check "pytest==$1"
  code=0
  venv/bin/pytest --numprocesses 2 --dist loadgroup > output.txt 2>&1 || code=$?
  items=$(grep -o '2 workers \[[0-9]* items\]' output.txt | tail -1)
  echo "pytest $1: $items, $(grep -oE '[0-9]+ passed' output.txt), exit code $code"
}

diff <(echo "pytest 9.1.1: 2 workers [3 items], 3 passed, exit code 0
pytest 9.2.0: 2 workers [3 items], 1 passed, exit code 0") <(seen 9.1.1; seen 9.2.0)
echo "as described"
