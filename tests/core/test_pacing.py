"""The token bucket, and the event of waiting callers."""

from collective.core.pacing import TokenBucket, Waiters


def test_a_rest_earns_one_burst_and_haste_leaves_no_debt() -> None:
    bucket = TokenBucket(interval_seconds=2.0, burst=3)
    for now in (0.0, 1000.0):
        waits = []
        for _ in range(5):
            waits.append(bucket.wait_seconds(now))
            bucket.take(now)
        assert waits == [0, 0, 0, 2, 2]


def test_waiters_count_until_the_last_one_leaves() -> None:
    waiters = Waiters()
    with waiters:
        with waiters:
            pass
        assert waiters.is_set()
    assert not waiters.is_set()
