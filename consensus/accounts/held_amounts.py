"""The rule for held amounts by booking date, which reports and the verifier share."""


def held_change(booked: int, change: int) -> int:
    """Return how much an entry changes an account's held amount in booking order.

    `change` is the entry's recorded change, and `booked` sums the changes of the same hold that are
    booked before it. A release can be booked before its hold, but no hold reserves less than zero.
    """
    return max(0, booked + change) - max(0, booked)
