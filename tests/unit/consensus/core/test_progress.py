"""Tests for the replication progress that a leader tracks for each peer."""

from waypost._consensus.core.leader import Progress


def test_older_ack_does_not_lower_the_match_index() -> None:
    peer = Progress(2, 1, 0)
    peer.matched(5, 5)

    peer.matched(3, 3)

    assert peer.match == 5


def test_forget_resets_the_match_index() -> None:
    peer = Progress(2, 1, 0)
    peer.matched(5, 5)

    peer.forget()

    assert peer.match == 0
    assert peer.is_probing
