#!/usr/bin/env bash
# zstandard 0.26.0: the bytes object returned by ZstdCompressor.compress keeps its worst-case
# allocation, which is larger than the input. len() and sys.getsizeof() report only the compressed
# size. Storing compressed blocks therefore saves no memory unless each block is copied.
#
# Observed: one megabyte compresses to under 200 bytes, but more than 1,000,000 bytes stay allocated.
# A copy allocates fewer than 1,000.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check zstandard==0.26.0
"$folder/bin/python" - <<'PYTHON'
import sys
import tracemalloc

import zstandard

data, compress = b"orders 10.0.0.1:8080" * 50_000, zstandard.ZstdCompressor().compress
tracemalloc.start()
block = compress(data)
held = tracemalloc.get_traced_memory()[0]
print(f"len {len(block)}, getsizeof {sys.getsizeof(block)}, allocated {held}")
block = bytes(memoryview(block))
copied = tracemalloc.get_traced_memory()[0]
print(f"after a copy, allocated {copied}")
assert len(block) < 200 and held > len(data) and copied < 1_000
PYTHON
