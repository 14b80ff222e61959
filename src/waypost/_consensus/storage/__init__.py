"""The files of one node: the write-ahead log and the snapshots.

Everything here blocks, and belongs on a thread of its own.  ``disk`` defines the file operations
that the rest needs, and ``simdisk`` is a disk in memory that can lose power.  ``records`` is the
byte layout, ``recovery`` decides what of it is valid after a crash, ``wal`` is the log, and
``snapshots`` are the files that allow it to be shortened.  ``docs/wal-format.md`` describes the
layout for other programs.
"""
