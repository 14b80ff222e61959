"""A node's write-ahead log and snapshots on disk (see ``design/wal-format.md``).

The log is a sequence of segment files. A segment is a sequence of batches, each of which is written
atomically, and a batch is a header followed by frames. A frame is either a log entry or a *note*,
which is a local log record such as a truncation, the hard state or the start of an epoch.

``wal`` turns writes into a batch (``batches``, with the byte layout in ``records``), and
``segments`` appends it to the newest file and syncs it. At the next start, ``recovery`` determines
which batches are valid, ``replay`` rebuilds the log from them, and ``restart`` decides whether the
node can run on the result. An entry is *faulty* if it is known to exist but cannot be read.

All operations block, so they should run on a dedicated thread.
"""
