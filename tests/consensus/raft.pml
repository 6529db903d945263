/* A Spin model of the safety rules of consensus/raft.py: elections, changes of the voters,
 * truncation, fetching and restored disks. test_raft_model.py has the commands that check it.
 *
 * Within its bounds, the model allows more than the product:
 * - Any log that ever existed may campaign. This covers learners, removed voters, leadership
 *   transfers and candidates with unsaved blocks.
 * - A leader never steps down, and its log stays readable. This covers late and repeated messages.
 * - A leader's own disk is one more follower. This covers sending before saving.
 * - Pre-votes, stickiness, rejections and unknown senders are omitted, because they only remove steps.
 *
 * It does not cover the Python code, liveness, reads, forced recovery, blocks with transactions,
 * or an election whose votes are cast at different times.
 *
 * MEMBERS, TERMS and BLOCKS are the bounds. RESTORES replaces the changes of the voters with restores
 * of one disk at a time. FIGURE_8, BUG_2015, COUNTS_AT_ONCE and NO_FLOOR each remove one rule, and
 * the check must then fail.
 */

/* A set of members has one bit for each member. All members start as voters. */
#define EVERYONE ((1 << MEMBERS) - 1)
#define CONTAINS(set, element) ((set) >> (element) & 1)

typedef Log {
    byte term_at[BLOCKS + 1];
    byte voters_at[BLOCKS + 1];
    byte last_index;
    byte commit_index;
    byte match_index[MEMBERS]
}

/* The log of each term's leader. log[0] has only the genesis block, and a term without a leader has
 * no blocks. */
Log log[TERMS + 1];

/* The durable state of each member. Blocks are hash-linked, so a member's disk holds the first
 * saved_index blocks of the log of its last block's term. */
byte current_term[MEMBERS];
byte last_term[MEMBERS];
byte saved_index[MEMBERS];
bool has_voted[MEMBERS];
bool has_had_election;

/* The unconfirmed member, or MEMBERS. It is silent until it joins, and then votes only for a log that
 * is at least as up to date as its floor. */
byte unconfirmed = MEMBERS;
bool is_silent;
byte floor_term, floor_index;

/* The arguments and temporary values of one step. They are zero between steps. */
byte term, other_term, index, member, quorum, position, voter_count, count;
bool is_allowed;

#define STEP(action) skip; d_step { action; skip }
#define LEADER log[term]
#define OTHER log[other_term]
#define VOTERS LEADER.voters_at[LEADER.last_index]
#define MEMBER_HAS(at) ((at) <= saved_index[member] && log[last_term[member]].term_at[at] == LEADER.term_at[at])
#define OTHER_HAS(at) (at <= OTHER.last_index && OTHER.term_at[at] == LEADER.term_at[at])
#define MAY_VOTE (current_term[member] < term || current_term[member] == term && !has_voted[member])
#define IS_UP_TO_DATE (other_term > last_term[member] || other_term == last_term[member] && index >= saved_index[member])
#define IS_SILENT (member == unconfirmed && is_silent)
#define REACHES_FLOOR(at_term, at) ((at_term) > floor_term || (at_term) == floor_term && (at) >= floor_index)
#define COUNTS (member != unconfirmed || !is_silent && REACHES_FLOOR(other_term, index))

/* The leader appends a block, after which the voters are `members`. */
inline seal(members) {
    LEADER.voters_at[LEADER.last_index + 1] = members;
    LEADER.last_index++;
    LEADER.term_at[LEADER.last_index] = term
}

/* A candidate with the first `index` blocks of OTHER wins `term`, if `quorum` is a bare majority
 * that may vote for it. */
inline elect() {
    voter_count = 0;
    count = 0;
    is_allowed = (quorum & ~OTHER.voters_at[index]) == 0;
    for (member : 0 .. MEMBERS - 1) {
        voter_count = voter_count + CONTAINS(OTHER.voters_at[index], member);
        count = count + CONTAINS(quorum, member);
        is_allowed = is_allowed && (!CONTAINS(quorum, member) || MAY_VOTE && IS_UP_TO_DATE && COUNTS)
    }
    /* By symmetry, the first election needs only one of the majorities. */
    is_allowed = is_allowed && (has_had_election || quorum == (1 << count) - 1);
    if
    :: is_allowed && count == voter_count / 2 + 1 ->
        has_had_election = true;
        assert(LEADER.last_index == 0);  /* Election Safety */
        for (member : 0 .. MEMBERS - 1) {
            if
            :: CONTAINS(quorum, member) -> current_term[member] = term; has_voted[member] = true
            :: else
            fi
        }
        for (position : 0 .. index) {
            LEADER.term_at[position] = OTHER.term_at[position];
            LEADER.voters_at[position] = OTHER.voters_at[position]
        }
        LEADER.last_index = index;
        seal(VOTERS)
    :: else
    fi
}

/* The leader promotes or removes `member`, if every earlier change is committed. */
inline change_voters() {
    is_allowed = VOTERS != 1 << member;
    for (position : 1 .. LEADER.last_index) {
        is_allowed = is_allowed && (position <= LEADER.commit_index
                                    || LEADER.voters_at[position] == LEADER.voters_at[position - 1])
    }
#ifndef BUG_2015
    /* The leader has committed a block of its own term. */
    is_allowed = is_allowed && LEADER.term_at[LEADER.commit_index] == term;
#endif
    if
    :: is_allowed -> seal(VOTERS ^ 1 << member)
    :: else
    fi
}

/* `member` adopts `term` and takes the leader's next block up to `limit`. `index` becomes the length
 * of their common prefix. A truncation is a step of its own, because a full disk can refuse the block
 * that follows it. */
inline store(limit) {
    if
    :: term > current_term[member] -> current_term[member] = term; has_voted[member] = false
    :: else
    fi;
    index = 0;
    do
    :: index < limit && MEMBER_HAS(index + 1) -> index++
    :: else -> break
    od;
    if
    :: index < limit ->
        index = (index == saved_index[member] -> index + 1 : index);
        saved_index[member] = index;
        last_term[member] = LEADER.term_at[index]
    :: else
    fi
}

/* `member` receives an append, and the leader receives the acknowledgement. */
inline append() {
    store(LEADER.last_index);
#ifndef FIGURE_8
    index = (LEADER.term_at[index] == term -> index : 0);  /* older blocks are never counted */
#endif
    LEADER.match_index[member] = index
}

/* `member` fetches from a peer that knows the commits of `term`, whatever its own term is. No leader
 * that the member can still follow may undo the fetched blocks. */
inline fetch() {
    store(LEADER.commit_index);
    for (other_term : current_term[member] .. TERMS) {
        assert(OTHER.last_index == 0 || OTHER_HAS(index))
    }
}

/* `member` restarts with the `index` blocks of OTHER, and forgets its later terms and its vote.
 * The leaders still count its acknowledgements. */
inline restore() {
    current_term[member] = other_term;
    last_term[member] = other_term;
    saved_index[member] = index;
    has_voted[member] = false;
#ifndef COUNTS_AT_ONCE
    unconfirmed = member;
    is_silent = true
#endif
}

/* The silent member has fetched the leader's log, and a majority without it has no later term. */
inline join_leader() {
    count = 0;
    for (member : 0 .. MEMBERS - 1) {
        count = count + (member != unconfirmed && current_term[member] <= term)
    }
    member = unconfirmed;
    if
    :: 2 * count > MEMBERS && current_term[member] == term && MEMBER_HAS(LEADER.last_index) ->
        has_voted[member] = true;
        is_silent = false
    :: else
    fi
}

/* All voters reply to the silent member. The leader of `term`, which may be 0, reports its unsaved
 * blocks too. The leaders of later terms have stepped down, so they count no acknowledgement again. */
inline join_voters() {
    floor_term = LEADER.term_at[LEADER.last_index];
    floor_index = LEADER.last_index;
    count = current_term[unconfirmed];
    for (member : 0 .. MEMBERS - 1) {
        count = (member != unconfirmed && current_term[member] >= count -> current_term[member] + 1 : count);
        if
        :: REACHES_FLOOR(last_term[member], saved_index[member]) ->
            floor_term = last_term[member];
            floor_index = saved_index[member]
        :: else
        fi
    }
    for (other_term : term + 1 .. TERMS) {
        OTHER.match_index[unconfirmed] = 0
    }
#ifdef NO_FLOOR
    floor_term = 0;
    floor_index = 0;
#endif
    /* Beyond the last term, one value stands for all terms. */
    has_voted[unconfirmed] = has_voted[unconfirmed] && count == current_term[unconfirmed];
    current_term[unconfirmed] = (count > TERMS -> TERMS + 1 : count);
    is_silent = false
}

/* A member that has joined is confirmed once its disk has reached the floor. */
inline confirm() {
    if
    :: unconfirmed < MEMBERS && !is_silent && REACHES_FLOOR(last_term[unconfirmed], saved_index[unconfirmed]) ->
        unconfirmed = MEMBERS;
        floor_term = 0;
        floor_index = 0
    :: else
    fi
}

/* The leader commits as early as possible, because a commit only enables further steps. */
inline commit() {
    for (index : LEADER.commit_index + 1 .. LEADER.last_index) {
        voter_count = 0;
        count = 0;
        for (member : 0 .. MEMBERS - 1) {
            voter_count = voter_count + CONTAINS(VOTERS, member);
            count = count + (CONTAINS(VOTERS, member) && LEADER.match_index[member] >= index)
        }
#ifndef FIGURE_8
        count = (LEADER.term_at[index] == term -> count : 0);  /* only a block of its own term */
#endif
        if
        :: 2 * count > voter_count -> LEADER.commit_index = index
        :: else
        fi
    }
}

/* Leader Completeness, which implies State Machine Safety. */
inline check_completeness() {
    for (term : 1 .. TERMS) {
        for (other_term : term .. TERMS) {
            assert(OTHER.last_index == 0 || OTHER_HAS(LEADER.commit_index))
        }
    }
}

/* Clears the values that no later step reads, so that Spin merges equivalent states. */
inline forget() {
    for (term : 1 .. TERMS) {
        for (member : 0 .. MEMBERS - 1) {
            if
            :: LEADER.match_index[member] <= LEADER.commit_index -> LEADER.match_index[member] = 0
            :: else
            fi
        }
    }
    term = 0; other_term = 0; index = 0; member = 0; quorum = 0;
    position = 0; voter_count = 0; count = 0; is_allowed = false
}

active proctype cluster() {
    log[0].voters_at[0] = EVERYONE;
    do
    :: atomic {
        select (term : 1 .. TERMS);
        if
        :: select (other_term : 0 .. term - 1);
            select (index : 0 .. OTHER.last_index);
            if
            :: index < BLOCKS && OTHER.term_at[index] == other_term ->
                select (quorum : 1 .. EVERYONE);
                STEP(elect())
            :: else
            fi
        :: LEADER.last_index > 0 ->
            select (member : 0 .. MEMBERS - 1);
            if
#ifdef RESTORES
            :: IS_SILENT -> STEP(join_leader())
#else
            :: LEADER.last_index < BLOCKS -> STEP(change_voters())
#endif
            :: current_term[member] <= term && !IS_SILENT -> STEP(append())
            :: LEADER.commit_index > 0 -> STEP(fetch())
            :: else
            fi
#ifdef RESTORES
        :: unconfirmed == MEMBERS ->
            select (member : 0 .. MEMBERS - 1);
            select (other_term : 0 .. TERMS);
            index = OTHER.last_index;
            if
            :: other_term <= current_term[member] && OTHER.term_at[index] == other_term -> STEP(restore())
            :: else
            fi
        :: is_silent ->
            term = (LEADER.last_index > 0 -> term : 0);
            if
            :: term = 0
            :: skip
            fi;
            STEP(join_voters())
#endif
        fi;
        STEP(confirm(); commit(); check_completeness(); forget())
    }
    od
}
