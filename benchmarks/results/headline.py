"""The table of both READMEs, which repeats a few medians of RESULTS.md."""

# Chinese text needs its own punctuation.
# ruff: noqa: RUF001

import re

from benchmarks.failover import KILLED, PARTITIONED, PAUSED
from benchmarks.results.sections import IN_BULK, SINGLE, Pages
from benchmarks.rounds import markdown

# The first cells of a row in RESULTS.md, the position of etcd among its figures, and the titles.
_ROWS = (
    ("Register over HTTPS, per second | 3", 1, "Registrations per second", "每秒注册数"),
    ("Resolve over HTTPS, per second | 3", 1, "Lookups per second", "每秒查询数"),
    (SINGLE, 1, "Single native writes per second", "每秒原生单条写入数"),
    (IN_BULK, 1, "Native writes in bulk per second", "每秒原生批量写入数"),
    (KILLED, 2, "Outage if the leader is killed, ms", "主节点被杀死时的中断，毫秒"),
    (PAUSED, 2, "Outage if the leader freezes, ms", "主节点卡死时的中断，毫秒"),
    (PARTITIONED, 2, "Outage if the leader is cut off, ms", "主节点断网时的中断，毫秒"),
)


def headline_pages(results: str) -> Pages:
    """Return the table for each README, given the text of RESULTS.md."""
    head = [["", "Waypost", "etcd"], ["---", "---:", "---:"]]
    english, chinese = list(head), list(head)
    for start, etcd, english_title, chinese_title in _ROWS:
        row = re.search(rf"(?m)^\| {re.escape(start)} (\|.*)", results)
        if row is None:
            raise RuntimeError(f"RESULTS.md has no row '{start}'. Measure its section again.")
        medians = re.findall(r"\| ([\d,.]+) \(", row[1])
        figures = [_rounded(medians[0]), _rounded(medians[etcd])]
        english.append([english_title, *figures])
        chinese.append([chinese_title, *figures])
    return {"README.md": markdown(english), "README.zh.md": markdown(chinese)}


def _rounded(figure: str) -> str:
    value = float(figure.replace(",", ""))
    return f"{round(value, -2 if value >= 1000 else 0):,.0f}"
