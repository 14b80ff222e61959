"""The checks that ``waypost doctor`` makes of the local machine and of a data directory.

The thresholds follow from the consensus protocol. Every commit waits for an fsync, and a leader
that is not scheduled in time misses its heartbeats and triggers an election.
"""

import os
import shutil
import time
from pathlib import Path
from typing import Final

from waypost._base.os.files import open_file, sync_file, write_at
from waypost._base.os.terminal import sentence
from waypost._cli import output
from waypost._cli.doctor.findings import Finding
from waypost.errors import CorruptData, WaypostError
lazy from waypost._server.cluster.inspection import inspect_directory

# The highest p99 fsync latency that is still rated "good". etcd recommends the same limit.
FSYNC_GOOD_MS: Final = 10.0

# The median fsync latency above which a disk is rated "bad". The value equals the election timeout,
# so on a slower disk, the syncs dominate every failover.
FSYNC_BAD_MS: Final = 150.0

# The number of fsync calls to time. At least 100 samples are needed for a 99th percentile.
FSYNCS: Final = 100

# The size of each test write, which is about the size of a small append to the log.
FSYNC_BYTES: Final = 4096

# The longest scheduling delay that is still rated "good". The value is a third of the election
# timeout. With longer delays, a leader occasionally sends its heartbeats too late and loses its
# leadership.
STALL_GOOD_MS: Final = 50.0

# The amount of free disk space below which a disk is rated "bad". This much space holds only 16 log
# segment files.
FREE_BAD: Final = 256 << 20

# The amount of free disk space below which a disk is rated "poor". The threshold is high enough to
# warn the operator well before the disk is full.
FREE_POOR: Final = 2 << 30

# The open-file limit below which a system is rated "bad". The value is the traditional Linux
# default.
FILES_BAD: Final = 1_024

# The recommended open-file limit. The limit must be high, because each client connection uses one
# file descriptor.
FILES_POOR: Final = 65_536

_NAPS: Final = 50

# The duration of each sleep in the test that measures scheduling delays. With this duration, the
# whole test takes about a quarter of a second.
_NAP_S: Final = 0.005


def check_clock() -> list[Finding]:
    """Report the system time and measure how late the process wakes up from short sleeps."""
    stalls: list[float] = []
    for _ in range(_NAPS):
        began = time.monotonic()
        time.sleep(_NAP_S)
        stalls.append((time.monotonic() - began - _NAP_S) * 1000)

    worst = max(stalls)
    utc = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime())
    clock = f"{utc} UTC (used for timestamps and HTTPS, but not for consensus)"

    text = f"The longest scheduling delay was {worst:.1f} ms."
    if worst < STALL_GOOD_MS:
        scheduling = Finding("scheduling", "good", text)
    else:
        text += f" Delays above {STALL_GOOD_MS:g} ms can trigger elections."
        remedy = "Give this machine more CPU, or run fewer other programs on it."
        scheduling = Finding("scheduling", "poor", text, remedy)
    return [Finding("clock", "note", clock), scheduling]


def check_files() -> Finding:
    """Check the hard limit on open files, to which a node raises its soft limit at startup."""
    try:
        import resource
    except ImportError:  # Windows has no resource module.
        return Finding("open files", "note", "This system does not report an open-file limit.")

    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard_limit == resource.RLIM_INFINITY:
        return Finding("open files", "good", "There is no open-file limit.")

    limit = f"The open-file limit is {hard_limit}."
    if hard_limit >= FILES_POOR:
        return Finding("open files", "good", limit)

    remedy = (
        f"Raise the limit to {FILES_POOR}. Set LimitNOFILE={FILES_POOR} in the systemd unit, "
        f"or run 'ulimit -n {FILES_POOR}' as root."
    )
    text = f"{limit} Each client connection uses one open file."
    return Finding("open files", "bad" if hard_limit < FILES_BAD else "poor", text, remedy)


def check_disk(directory: Path) -> list[Finding]:
    """Check the free space, file system type and fsync latency of a data directory."""
    existing = directory.absolute()
    # If the directory does not exist yet, check its parent. On Windows, a drive may be missing.
    while not existing.is_dir() and existing != existing.parent:
        existing = existing.parent

    findings = [_check_room(existing)]
    kind = file_system_of(existing)
    if kind in ("tmpfs", "ramfs"):
        text = f"{existing} is on a {kind} file system, so its data is lost on reboot."
        remedy = "Put the data directory on a persistent disk."
        findings.append(Finding("disk", "bad", text, remedy))

    try:
        findings.append(judge_fsyncs(time_fsyncs(existing)))
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        remedy = "Make the directory writable for the user that runs the node."
        findings.append(Finding("fsync", "bad", f"Cannot write to {existing} ({reason}).", remedy))
    return findings


def _check_room(directory: Path) -> Finding:
    free = shutil.disk_usage(directory).free
    text = f"{free / (1 << 30):.1f} GiB free"

    if free >= FREE_POOR:
        return Finding("space", "good", text)
    remedy = "Free up disk space. A node with a full disk rejects writes."
    return Finding("space", "bad" if free < FREE_BAD else "poor", text, remedy)


def judge_fsyncs(took: list[float]) -> Finding:
    """Rate a disk by its fsync latencies, given in milliseconds and in ascending order."""
    median = took[len(took) // 2]
    p99 = took[int(0.99 * len(took))]
    text = f"p50 {median:.2f} ms, p99 {p99:.2f} ms"

    if p99 <= FSYNC_GOOD_MS:
        return Finding("fsync", "good", text)

    remedy = "Use a local SSD that is not shared with write-heavy programs."
    if median > FSYNC_BAD_MS:
        return Finding("fsync", "bad", f"{text}. Writes and elections will be very slow.", remedy)
    text += f". Latencies above {FSYNC_GOOD_MS:g} ms slow down writes and can trigger elections."
    return Finding("fsync", "poor", text, remedy)


def time_fsyncs(directory: Path) -> list[float]:
    """Time a series of small synced writes and return the sorted latencies in milliseconds."""
    path = directory / f".waypost-doctor-{os.getpid()}"
    file = open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
    latencies_ms: list[float] = []

    try:
        path.unlink()
        block = os.urandom(FSYNC_BYTES)
        # Write the whole file first, so that the timed writes do not have to extend it.
        write_at(file, (bytes(FSYNC_BYTES * FSYNCS),), 0)
        sync_file(file)
        for turn in range(FSYNCS):
            began = time.perf_counter()
            write_at(file, (block,), turn * FSYNC_BYTES)
            sync_file(file)
            latencies_ms.append((time.perf_counter() - began) * 1000)
    finally:
        os.close(file)
    return sorted(latencies_ms)


def file_system_of(path: Path, mounts: Path = Path("/proc/mounts")) -> str:
    """Return the file system type of a path, or an empty string if it cannot be determined."""
    try:
        lines = mounts.read_text().splitlines()
    except OSError:
        return ""

    # The path belongs to the deepest mount point that contains it. If several file systems are
    # mounted there, the last one hides the others.
    where = path.resolve()
    longest_mount = -1
    kind = ""
    for line in lines:
        fields = line.split()
        mount = Path(fields[1].replace("\\040", " "))  # The file escapes spaces in octal.
        if where.is_relative_to(mount) and len(mount.parts) >= longest_mount:
            longest_mount = len(mount.parts)
            kind = fields[2]
    return kind


def check_data(directory: Path) -> Finding:
    """Check a data directory for corruption and summarize its contents."""
    if not directory.is_dir() or not any(directory.iterdir()):
        return Finding("data", "note", f"{directory} is empty, so a node would start with no data.")

    try:
        report = inspect_directory(directory).directory
    except CorruptData as error:
        return Finding("data", "bad", error.message)  # The message includes the fix.
    except WaypostError as error:
        return Finding("data", "bad", error.message, "Pass a node's data directory to --data-dir.")

    contents = report.contents
    holds = (
        "no readable state"
        if contents is None
        else output.count_text(contents.instances, "instance")
    )
    text = f"The directory contains {holds}, and its log ends at entry {report.last}."
    if report.in_use_by:
        text += f" It is in use by process {report.in_use_by}."
    text = " ".join([text, *map(sentence, report.damage)])

    if contents is None or report.is_suspect or report.unreadable:
        remedy = (
            "A cluster member repairs itself from its peers. For a single node, restore a "
            "backup. Run 'waypost snapshot inspect' for details."
        )
        return Finding("data", "bad", text, remedy)
    if report.damage:
        return Finding("data", "bad" if report.failed_entry else "note", text)
    return Finding("data", "good", text)
