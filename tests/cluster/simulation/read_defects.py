"""Planted defects in the confirmation of reads, which `reads_watch` must find in the messages."""

from bitnexus.consensus.leadership import Leadership
from bitnexus.consensus.messages import ReadRequest
from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.member.reads import ReadBarriers
from tests.cluster.simulation.defects import DISTANT, Defect, replaced

UNCONFIRMED_READ = "no majority confirmed it after it began"
UNCONFIRMED_REPLY = "no majority confirmed it after it was sent"

# Overlapping rounds


def confirms_later_rounds(right):
    def confirm(self):
        if self._is_read_confirmed():
            oldest = self._read_rounds[0].round
            for position, reads in enumerate(list(self._read_rounds)):
                self._read_rounds[position] = reads._replace(round=oldest)
        return right(self)

    return confirm


def joins_round_in_flight(right):
    def read(self, reader):
        if not self._read_rounds:
            right(self, reader)
            return
        newest = self._read_rounds.pop()
        self._read_rounds.append(newest._replace(readers=(*newest.readers, reader)))

    return read


def confirms_later_requests(right):
    return lambda self, _token, read_index: right(self, self._token, read_index)


# Rounds to a majority


def trusts_one_echo(self):
    echoed = max(follower.echoed_round for follower in self.followers.values())
    return bool(self._read_rounds) and echoed >= self._read_rounds[0].round


def asks_one_voter(right):
    return lambda self: right(self)[:1]


def asks_the_same_voters(right):
    return lambda self: sorted(self._log.roster.latest.voters - {self._member})[: len(right(self))]


# A request as its own confirmation


def trusts_any_follower(right):
    return lambda self, reader: reader.source is not None or right(self, reader)


def trusts_learners(right):
    def confirms_itself(self, reader):
        return reader.source in self._log.roster.latest.learners or right(self, reader)

    return confirms_itself


def takes_request_for_echo(right):
    def step(self, source, message, now_us):
        if isinstance(message, ReadRequest) and self._read_rounds:
            self.followers[source].echoed_round = self._read_rounds[-1].round
        right(self, source, message, now_us)

    return step


def joins_request_in_flight(right):
    def next_token(self, now_us, *, is_leader):
        if is_leader or not self._asked or now_us >= self.due_us:
            return right(self, now_us, is_leader=is_leader)
        newest = next(reversed(self._asked.values()))
        for number, on_applied in self._waiting.items():
            self._asked[number] = newest._replace(on_applied=on_applied)
        self._waiting.clear()
        return None

    return next_token


READ_DEFECTS = (
    Defect(
        "an echo confirms the later rounds in flight too",
        ((Leadership, "_confirm_reads", confirms_later_rounds),),
        UNCONFIRMED_READ,
        "network",
        nodes=5,
        faults={},
        fixed=DISTANT,
    ),
    Defect(
        "a read joins a round in flight",
        ((Leadership, "read", joins_round_in_flight),),
        "no majority confirmed it",
        "network",
        nodes=5,
        faults={},
        fixed=DISTANT,
    ),
    Defect(
        "a reply confirms the later requests in flight too",
        ((ReadBarriers, "confirm", confirms_later_requests),),
        UNCONFIRMED_READ,
        "network",
        nodes=3,
        faults={},
        fixed=DISTANT,
    ),
    Defect(
        "one echo confirms a round among five voters",
        ((Leadership, "_is_read_confirmed", replaced(trusts_one_echo)),),
        "no majority confirmed it|has not asked the other voters",
        "network",
        5,
    ),
    Defect(
        "a read round asks one follower among five voters",
        ((Leadership, "_promptest_voters", asks_one_voter),),
        "asks no majority",
        "network",
        5,
    ),
    Defect(
        "a read round is never overdue",
        ((Leadership, "_reads_overdue_us", replaced(lambda _self: NEVER_US)),),
        "has not asked the other voters",
        "network",
    ),
    Defect(
        "no timer wakes the leader for an overdue read round",
        ((Leadership, "wake_us", replaced(lambda self: self.next_heartbeat_us)),),
        "has not asked the other voters",
        "network",
    ),
    Defect(
        "read rounds keep asking a silent follower",
        ((Leadership, "_promptest_voters", asks_the_same_voters),),
        "delays reads again",
        "network",
    ),
    Defect(
        "a request confirms itself among five voters",
        ((Leadership, "_confirms_itself", trusts_any_follower),),
        UNCONFIRMED_REPLY,
        "network",
        5,
    ),
    Defect(
        "a learner's request confirms itself",
        ((Leadership, "_confirms_itself", trusts_learners),),
        UNCONFIRMED_REPLY,
        "membership",
    ),
    Defect(
        "a request confirms the leader's own reads",
        ((Leadership, "step", takes_request_for_echo),),
        UNCONFIRMED_READ,
        "network",
    ),
    Defect(
        "a read joins a request in flight",
        ((ReadBarriers, "next_token", joins_request_in_flight),),
        UNCONFIRMED_READ,
        "network",
        nodes=3,
        faults={},
        fixed=DISTANT,
    ),
)
