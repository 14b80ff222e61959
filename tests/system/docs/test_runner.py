"""The documentation runner executes the right blocks, and reports a block that fails."""

from pathlib import Path

import pytest

from tests.system.docs import runner


def page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str) -> str:
    monkeypatch.setattr(runner, "ROOT", tmp_path)
    (tmp_path / "page.md").write_text(text)
    return "page.md"


def test_blocks_share_a_directory_and_a_registry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = page(
        tmp_path,
        monkeypatch,
        """
```console
$ waypost register db --host 127.1.0.5 --port 5432 --ttl 0
$ curl -sf "http://127.0.0.1:8500/api/v1/services/db" > found
sample output
```
```python
assert "127.1.0.5" in open("found").read()
```
```sh
false
```
```python title="test_db.py"
def test_it(waypost_registry):
    assert waypost_registry.instances("db") == []
```
""",
    )

    runner.run_page(name, tmp_path)


@pytest.mark.parametrize(
    ("block", "reported"),
    [
        ("```console\n$ true\n$ false\n```\n", "page.md:3 ended with 1"),
        ("```python\n1 / 0\n```\n", "ZeroDivisionError"),
        ('```python title="test_it.py"\ndef test_it(): assert 1 == 2\n```\n', "assert 1 == 2"),
        ("```python\nimport warnings; warnings.warn('old')\n```\n", "UserWarning: old"),
    ],
)
def test_failing_block_is_reported_with_page_and_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, block: str, reported: str
) -> None:
    name = page(tmp_path, monkeypatch, f"# A page\n\n{block}")

    with pytest.raises(AssertionError) as failed:
        runner.run_page(name, tmp_path)

    assert "page.md:3" in str(failed.value)
    assert reported in str(failed.value)
