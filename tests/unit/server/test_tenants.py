"""Tests for the division of a resource among tenants and their subjects."""

from waypost._server.tenants import FairQueue, SharedLimit, account_at, in_turns


def fill(limit: SharedLimit, account: str) -> int:
    taken = 0
    while limit.room(account):
        limit.add(account)
        taken += 1
    return taken


def test_each_tenant_leaves_as_much_as_it_takes() -> None:
    limit = SharedLimit(1024)
    assert [fill(limit, name) for name in ("a", "b", "c")] == [512, 256, 128]


def test_more_subjects_do_not_enlarge_a_tenants_share() -> None:
    subjects = [f"s{number}@guest" for number in range(100)]
    addresses = [account_at(f"127.0.0.{number}") for number in range(100)]
    for accounts in (subjects, addresses):
        limit = SharedLimit(1024)
        assert sum(fill(limit, account) for account in accounts) == 512
        assert fill(limit, "web") == 256


def test_one_subject_leaves_room_for_the_others_of_its_rule() -> None:
    limit = SharedLimit(per_tenant=100)
    assert [fill(limit, name) for name in ("a@prod", "b@prod", "a@test", "web")] == [
        50,
        25,
        50,
        100,
    ]


def test_released_units_are_available_again() -> None:
    limit = SharedLimit(8)
    limit.add("a@prod", -fill(limit, "a@prod"))
    assert fill(limit, "web") == 4


def test_largest_account_is_found_within_a_tenant() -> None:
    limit = SharedLimit(100)
    for account, count in (("web", 5), ("a@guest", 2), ("b@guest", 4)):
        limit.add(account, count)
    assert limit.largest("@guest") == "b@guest"


def test_tenants_take_turns_in_a_queue_and_so_do_their_subjects() -> None:
    queue = FairQueue[str]()
    for item in ("a@guest 1", "a@guest 2", "a@guest 1", "b@guest 1", "web 1", "web 2"):
        queue.push(item.split()[0], item)

    assert list(iter(queue.pop, None)) == ["a@guest 1", "web 1", "b@guest 1", "web 2", "a@guest 2"]
    assert not queue


def test_queue_skips_a_tenant_without_room() -> None:
    queue, limit = FairQueue[str](), SharedLimit(8)
    fill(limit, "guest")
    for account in ("guest", "web"):
        queue.push(account, account)

    assert [queue.pop(limit), queue.pop(limit), queue.pop()] == ["web", None, "guest"]


def test_subject_without_room_does_not_hold_back_the_others_of_its_rule() -> None:
    queue, limit = FairQueue[str](), SharedLimit(per_tenant=8)
    fill(limit, "slow@ci")
    for account in ("slow@ci", "fast@ci"):
        queue.push(account, account)

    assert [queue.pop(limit), queue.pop(limit), queue.pop()] == ["fast@ci", None, "slow@ci"]


def test_turns_go_to_tenants_first_and_to_their_subjects_second() -> None:
    queue = ["a@ci", "a@ci", "b@ci", "c@ci", "web", "web"]

    assert in_turns(queue, str) == ["a@ci", "web", "b@ci", "web", "c@ci", "a@ci"]


def test_large_items_wait_for_the_small_ones_of_others() -> None:
    queue = [("big", 10), ("big", 1), ("small", 4), ("small", 4), ("small", 4)]

    ordered = in_turns(queue, lambda each: each[0], lambda each: each[1])
    assert ordered == [("small", 4), ("small", 4), ("big", 10), ("big", 1), ("small", 4)]
