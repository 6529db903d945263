"""Tracks a follower's pending ReadIndex requests to its leader (dissertation §6.4).

Tokens sent to the leader are offset by a new base at each start, so that a late reply from before a
restart cannot confirm a newer read. The leader confirms reads in `consensus.leadership`, and
`node.member.reads` responds to the clients.
"""


class ForwardedReads:
    """The reads that await the leader's reply, identified by the caller's increasing tokens."""

    def __init__(self, base: int) -> None:
        """Create an empty tracker. `base` must be different each time the member starts."""
        self._base = base
        self._tokens: list[int] = []

    def ask(self, token: int) -> int:
        """Register a read and return the token to send to the leader."""
        assert not self._tokens or token > self._tokens[-1], "read tokens must increase"
        self._tokens.append(token)
        return self._base + token

    def answered(self, sent_token: int) -> list[int]:
        """Remove and return the tokens of the reads that a reply confirms.

        A read index confirmed for a later request is also valid for earlier requests, so the next
        reply confirms any read whose own request or reply was lost.
        """
        token = sent_token - self._base
        if token not in self._tokens:
            return []
        confirmed = [asked for asked in self._tokens if asked <= token]
        self._tokens = self._tokens[len(confirmed) :]
        return confirmed

    def lose(self) -> list[int]:
        """Remove and return the tokens of all pending reads."""
        lost, self._tokens = self._tokens, []
        return lost
