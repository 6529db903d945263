"""Faulty methods for membership defects: majorities, votes, changes and fetching."""

from bitnexus.consensus.block import decode_block, tip_after
from bitnexus.consensus.membership.changes import ChangeError, is_membership_change
from bitnexus.consensus.quorum import majority_index

# Changes


def plans_in_spite_of(reason):
    """The leader makes a change that it should reject for `reason`."""

    def make(right):
        def plan(self, change, now_us):
            try:
                right(self, change, now_us)
            except ChangeError as error:
                if error.reason is not reason:
                    raise
                self._log.roster.plan(change)

        return plan

    return make


def keeps_truncated(right):
    """A change stays in force when its block is truncated, until another one takes its place."""

    def append(self, block):
        while is_membership_change(block) and self.latest_index >= block.index:
            self._entries.pop()
        return right(self, block)

    return append


def accepts_former_key(_self, *_given):
    """A removed member's key is accepted again."""


def reuses_key_after_wipe(right):
    """A node with a wiped disk restarts with its old key."""

    def set_up(self, key, **given):
        right(self, self.key if self.life else key, **given)

    return set_up


# Majorities


def _commit_index(leadership, indexes):
    log = leadership._log
    candidate = majority_index(indexes)
    if candidate > log.commit_index and log.term_at(candidate) == leadership._term:
        return candidate
    return int(log.commit_index)


def _indexes(leadership, voters):
    return [
        leadership._log.saved_index
        if voter == leadership._member
        else leadership.followers[voter].match_index
        for voter in voters
        if voter == leadership._member or voter in leadership.followers
    ]


def counts_learners(self):
    """Learners count towards the majority."""
    return _commit_index(self, _indexes(self, self._log.roster.latest.keys))


def counts_by_committed(self):
    """A change takes effect when it is committed instead of when it is appended."""
    log = self._log
    return _commit_index(self, _indexes(self, log.roster.at(log.commit_index).voters))


def counts_itself_removed(self):
    """A leader that removes itself still counts itself towards the majority."""
    voters = self._log.roster.latest.voters | {self._member}
    indexes = sorted(_indexes(self, voters), reverse=True)
    return _commit_index(self, indexes[: 2 * (len(voters) // 2) + 1])


def votes_by_committed(_right):
    """Votes are counted against the committed membership instead of the latest."""
    return property(lambda self: self.log.roster.at(self.log.commit_index).voters)


# Elections and transfers


def may_always_propose(_right):
    """A leader keeps sealing blocks during a leadership transfer."""
    return property(lambda self: self.leadership is not None)


def votes_for_successor(right):
    """The target of a leadership transfer gets every vote, even with a stale log."""

    def on_vote_request(self, source, request):
        if request.transfer and self.vote is None:
            self._is_up_to_date = lambda _request: True
            right(self, source, request)
            del self._is_up_to_date
        else:
            right(self, source, request)

    return on_vote_request


def asks_at_once(right):
    """The leader sends TimeoutNow before the target has caught up."""

    def ask(self, *, is_due):
        if self.transfer is None:
            return right(self, is_due=is_due)
        progress = self.followers[self.transfer.target]
        match_index, progress.match_index = progress.match_index, self._log.last_index
        try:
            return right(self, is_due=is_due)
        finally:
            progress.match_index = match_index

    return ask


def accepts_any_source(_self, _source):
    """Messages from non-members are accepted."""
    return True


# Fetching


def fetches_unverified(_right):
    """Fetched blocks are appended without verification."""

    def take(self, first, blocks):
        log = self._log
        if not 0 < first <= log.commit_index + 1:
            return int(log.commit_index)
        for index, raw in enumerate(blocks, start=first):
            block = decode_block(raw)
            if index > log.commit_index:
                if index <= log.last_index:
                    log.truncate_from(index)
                log.append(block, tip_after(log.last_tip, block))
        return max(first - 1 + len(blocks), int(log.commit_index))

    return take


def serves_saved(right):
    """Uncommitted blocks are served to fetch requests."""

    def on_request(self, source, request):
        log = self._raft.log
        commit_index, log.commit_index = log.commit_index, log.saved_index
        try:
            right(self, source, request)
        finally:
            log.commit_index = commit_index

    return on_request


# Bugs that the simulator once found


def promotes_after_short_rounds_alone(self, match_index, *, last_index, now_us, within_us):
    """After a long first round, a learner waits for a second round that may never start."""
    if match_index >= self.target_index:
        self.was_short = now_us - self.began_us < within_us
        self.target_index = last_index
        self.began_us = now_us


def keeps_lost_leader(right):
    """A node that cannot campaign never forgets a leader that has gone silent."""

    def campaign(self):
        if self._may_vote():
            right(self)
        else:
            self._election_timer.reset(self._now_us)

    return campaign


def ignores_backoff(self, _now_us, leader, peers):
    """Backoff is ignored, so unreachable peers are always asked before the leader."""
    able = sorted(peers)
    others = [peer for peer in able if peer != leader]
    return self._random.choice(others or able) if able else None


def prefers_genesis_addresses(_right):
    """A joining node uses the founding members' outdated addresses from the genesis block."""

    def peers(self):
        roster = self._raft.log.roster
        known = dict(self._seeds)
        known |= {gone.public_key: gone for gone, _ in roster.former(1 << 62).values()}
        known |= {member.public_key: member for member in roster.latest.members}
        known.pop(self._raft.member, None)
        return known

    return property(peers)


def omits_fetch_for_silent_follower(right):
    """The leader does not ask a silent follower to fetch, although it may still receive."""

    def heartbeat(self, member, contact_round, _now_us):
        return right(self, member, contact_round, self.followers[member].last_contact_us)

    return heartbeat
