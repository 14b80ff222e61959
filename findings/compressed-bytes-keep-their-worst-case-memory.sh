#!/usr/bin/env bash
# zstandard 0.26.0: the bytes that ZstdCompressor.compress returns keep the memory that the worst
# case would need, which is more than the input.  len() and sys.getsizeof() show the short size.
# So keeping compressed blocks in memory saves no allocation until each is copied.
#
# Seen: a megabyte becomes less than 200 bytes, which hold more than 1,000,000; a copy holds < 1,000.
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
