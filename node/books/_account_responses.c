/* Writes the JSON of the usual transfers and entries, and hides what a token's scope may not see.
 *
 * `transfer_view` and `entry_view` in `account_views.py` define that JSON, and `compiled_views.py`
 * is the caller. This file includes the rules, because it uses their static readers and writers.
 * The build therefore compiles this file instead of `_accounts.c`, into the same library.
 */

#include "../../consensus/_accounts.c"

/* Write a JSON string with the escapes that msgspec uses, or null for an empty text. */
static void write_string(Writer *writer, Text text)
{
    static const char escaped[] = "\"\\\b\f\n\r\t", letters[] = "\"\\bfnrt";
    if (!text.size) {
        WRITE(writer, "null");
        return;
    }
    const uint8_t *start = text.bytes, *end = start + text.size;
    WRITE(writer, "\"");
    for (const uint8_t *at = start; at < end; at++) {
        if (*at >= ' ' && *at != '"' && *at != '\\')
            continue;
        const char *known = memchr(escaped, *at, sizeof escaped - 1);
        const char escape[] = {'\\', known ? letters[known - escaped] : 'u',
                               '0',  '0', HEX[*at >> 4], HEX[*at & 15]};
        write_raw(writer, start, (size_t)(at - start));
        write_raw(writer, escape, known ? 2 : sizeof escape);
        start = at + 1;
    }
    write_raw(writer, start, (size_t)(end - start));
    WRITE(writer, "\"");
}

static void write_uuid(Writer *writer, Text id)
{
    char text[] = "\"00000000-0000-0000-0000-000000000000\"", *at = text + 1;
    for (size_t i = 0; i < ID; i++) {
        at += *at == '-';
        *at++ = HEX[id.bytes[i] >> 4];
        *at++ = HEX[id.bytes[i] & 15];
    }
    WRITE(writer, text);
}

static void write_signers(Writer *writer, const Transfer *transfer)
{
    WRITE(writer, "[");
    for (size_t i = 0; i < transfer->key_count; i++) {
        uint8_t hex[2 * KEY];
        write_raw(writer, i ? ",\"" : "\"", i ? 2 : 1);
        write_text(writer, to_hex(hex, transfer->keys[i]));
        WRITE(writer, "\"");
    }
    WRITE(writer, "]");
}

/* The lines of a response. An account that has not changed has no balance and no held amount. */
typedef struct {
    size_t count;
    Text currency;
    struct Line {
        Text name;
        int decimals, has_balance;
        int64_t amount, balance, held;
    } lines[MAX_POSTINGS];
} Postings;

/* Read what a transfer, a hold or a capture has moved or reserved. */
static int read_lines(const Decision *decision, const Transfer *transfer, Postings *postings)
{
    const Text *part = decision->parts + 1;
    Account account = {.decimals = 0};
    postings->count = transfer->count, postings->currency = transfer->currency;
    for (size_t i = 0; i < transfer->count; i++) {
        if (!is_changed(transfer, i))
            continue;
        if (!read_account(unsalted(*part++), &account))
            return 0;
        postings->lines[i] = (struct Line){
            account.name, account.decimals, 1, account.amount, account.balance, account.held};
    }
    for (size_t i = 0; transfer->kind == HOLD && i < transfer->count; i++) {
        struct Line *line = &postings->lines[i];
        if (!is_changed(transfer, i)) /* it has the decimals of the last changed account */
            *line = (struct Line){transfer->names[i], account.decimals, 0, 0, 0, 0};
        if (!to_units(transfer->amounts[i], line->decimals, &line->amount))
            return 0;
    }
    return 1;
}

/* Compute the part of a hold that its capture has not posted. At most one account has such a part. */
static int find_released(const Transfer *capture, const Postings *posted, Postings *released)
{
    released->count = 0, released->currency = posted->currency;
    for (size_t i = 0; i < posted->count; i++) {
        struct Line line = posted->lines[i];
        int64_t reserved;
        if (!to_units(capture->amounts[i], line.decimals, &reserved))
            return 0;
        if ((line.amount -= reserved) > 0)
            released->lines[released->count++] = line;
    }
    return 1;
}

/* Return true if a name equals a pattern, or starts with the text before a pattern's final `*`.
 * Each pattern ends with NUL, and an empty pattern ends the list. NULL matches every name. */
static int is_visible(Text name, const char *patterns)
{
    if (!patterns)
        return 1;
    for (size_t size; (size = strlen(patterns)); patterns += size + 1) {
        const size_t fixed = size - (patterns[size - 1] == '*');
        if ((fixed < size ? name.size >= fixed : name.size == fixed) &&
            !memcmp(name.bytes, patterns, fixed))
            return 1;
    }
    return 0;
}

static void write_postings(Writer *writer, const Postings *postings, const char *visible)
{
    WRITE(writer, "[");
    for (size_t i = 0; i < postings->count; i++) {
        const struct Line *line = &postings->lines[i];
        uint8_t buffer[NUMBER_TEXT];
        write_raw(writer, ",", i > 0);
        WRITE(writer, "{\"account\":");
        write_string(writer, line->name);
        WRITE(writer, ",\"amount\":\"");
        write_text(writer, format_units(buffer, line->amount, line->decimals));
        WRITE(writer, "\",\"currency\":\"");
        write_text(writer, postings->currency);
        if (!line->has_balance || !is_visible(line->name, visible)) {
            WRITE(writer, "\",\"balance\":null,\"held\":null}");
            continue;
        }
        WRITE(writer, "\",\"balance\":\"");
        write_text(writer, format_units(buffer, line->balance, line->decimals));
        WRITE(writer, "\",\"held\":\"");
        write_text(writer, format_units(buffer, line->held, line->decimals));
        WRITE(writer, "\"}");
    }
    WRITE(writer, "]");
}

/* Write a time as a JSON string, like `time_text`. Fails after the year 9999. */
static int write_time(Writer *writer, uint64_t time_us)
{
    const time_t seconds = (time_t)(time_us / MICROS_PER_SECOND);
    char text[sizeof "\"2026-03-31T12:00:00"];
    uint8_t buffer[NUMBER_TEXT];
    struct tm fields;
    if (!gmtime_r(&seconds, &fields) || !strftime(text, sizeof text, "\"%Y-%m-%dT%H:%M:%S", &fields))
        return 0;
    const Text fraction = format_units(buffer, (int64_t)(time_us % MICROS_PER_SECOND), 6);
    write_raw(writer, text, sizeof text - 1);
    write_raw(writer, fraction.bytes + 1, fraction.size - 1); /* without the leading zero */
    WRITE(writer, "Z\"");
    return 1;
}

/* Copy a template up to its next NUL, which marks a gap, and skip the NUL. */
static void write_to_gap(Writer *writer, const char **template)
{
    const size_t size = strlen(*template);
    write_raw(writer, *template, size);
    *template += size + 1;
}

/* Read an accepted transfer, hold or capture. A capture inherits the texts of its `original`. */
static int read_described(Text raw, Text original, Transfer *transfer, Postings *postings,
                          Text *author)
{
    Decision decision;
    Transfer hold;
    if (!read_request(raw, 1, &decision, transfer) || transfer->kind > CAPTURE ||
        (transfer->kind == HOLD && !read_deadline(&decision, &transfer->deadline_us)))
        return 0;
    if (decision.has_author) {
        Reader reader = reader_of(unsalted(decision.parts[decision.count]));
        if (!read_text(&reader, author))
            return 0;
    }
    if (transfer->kind == CAPTURE) {
        if (!read_original(original, &hold, transfer))
            return 0;
        transfer->memo = transfer->memo.size ? transfer->memo : hold.memo;
        transfer->reference = transfer->reference.size ? transfer->reference : hold.reference;
    }
    return decision.count == count_parts(transfer) && read_lines(&decision, transfer, postings);
}

/* Write the fields of a response from `expires_at` on. */
static int write_state(Writer *writer, const Transfer *transfer, const Postings *postings,
                       Text author, const char *template, const char *visible)
{
    const int is_capture = transfer->kind == CAPTURE;
    Postings released;
    write_to_gap(writer, &template);
    if (transfer->kind != HOLD)
        WRITE(writer, "null");
    else if (!write_time(writer, transfer->deadline_us))
        return 0;
    write_to_gap(writer, &template);
    if (is_capture)
        write_uuid(writer, transfer->original);
    else
        WRITE(writer, "null");
    write_to_gap(writer, &template);
    write_signers(writer, transfer);
    WRITE(writer, ",\"author\":");
    write_string(writer, visible ? (Text){NULL, 0} : author);
    if (is_capture) {
        if (!find_released(transfer, postings, &released))
            return 0;
        WRITE(writer, ",\"released\":");
        write_postings(writer, &released, visible);
    }
    write_to_gap(writer, &template);
    write_postings(writer, postings, "");
    if (is_capture) {
        WRITE(writer, ",\"original_after\":{\"status\":\"captured\",\"remaining\":[],\"expires_at\":");
        if (!write_time(writer, transfer->deadline_us))
            return 0;
        WRITE(writer, "}");
    }
    write_to_gap(writer, &template);
    return 1;
}

/* Write the JSON of a verified simple transfer, hold or capture. See `describe_transfers`. */
static int write_description(Writer *writer, Text raw, Text original, uint32_t position,
                             const char *template, Text today, const char *visible)
{
    static const char *const kinds[] = {"\"transfer\"", "\"hold\"", "\"capture\""};
    Transfer transfer;
    Postings postings;
    Text author = {NULL, 0};
    uint8_t buffer[NUMBER_TEXT];
    if (!read_described(raw, original, &transfer, &postings, &author))
        return 0;
    const int has_metadata = *transfer.metadata.bytes != (uint8_t)*NIL;
    if (has_metadata) {
        WRITE(writer, "\x92");
        write_text(writer, transfer.metadata);
    }
    const Writer header = begin_length(writer);
    write_to_gap(writer, &template);
    write_uuid(writer, transfer.id);
    const char *words[] = {kinds[transfer.kind], transfer.kind == HOLD ? "\"held\"" : "\"posted\""};
    for (size_t i = 0; i < sizeof words / sizeof *words; i++) {
        write_to_gap(writer, &template);
        write_raw(writer, words[i], strlen(words[i]));
    }
    write_to_gap(writer, &template);
    write_postings(writer, &postings, visible);
    write_to_gap(writer, &template);
    write_text(writer, format_units(buffer, position, 0));
    const Text texts[] = {transfer.date.size ? transfer.date : today, transfer.memo,
                          transfer.reference};
    for (size_t i = 0; i < sizeof texts / sizeof *texts; i++) {
        write_to_gap(writer, &template);
        write_string(writer, texts[i]);
    }
    write_to_gap(writer, &template);
    write_raw(writer, has_metadata ? "" : "null", has_metadata ? 1 : 4);
    if (!write_state(writer, &transfer, &postings, author, template, visible))
        return 0;
    end_length(header, BIN_32, (size_t)(writer->at - header.at) - HEADER_32);
    return 1;
}

/* Write a list with the description of each decision, or nil. Returns 0 if it does not fit.
 * `holds` has the original of each of the first `hold_count` decisions, which may be empty.
 * `template` has 13 gaps and ends with NUL. `visible` is NULL for a reader without a scope. */
int ledger_describe_transfers(const uint8_t *bytes, const uint32_t *sizes, size_t count,
                              const uint8_t *holds, const uint32_t *hold_sizes, size_t hold_count,
                              const uint32_t *positions, const char *template, const char *today,
                              const char *visible, uint8_t *output, size_t *output_size)
{
    Writer writer = {output, output + *output_size, 0};
    const Text date = {(const uint8_t *)today, strlen(today)};
    write_number(&writer, ARRAY_32, 4, count);
    for (size_t i = 0; i < count; i++) {
        const Text raw = next_input(&bytes, sizes[i]);
        const Text hold = next_input(&holds, i < hold_count ? hold_sizes[i] : 0);
        Writer next = writer;
        if (write_description(&next, raw, hold, positions[i], template, date, visible))
            writer = next;
        else
            WRITE(&writer, NIL);
    }
    *output_size = (size_t)(writer.at - output);
    return !writer.is_full;
}

/* Entries. Unlike a transfer's description, they also cover options and all kinds of follow-ups. */

/* The part of a decision that the entries of all its accounts share. */
typedef struct {
    Decision decision;
    Transfer texts; /* only the id, the date, the memo, the reference, the original and the keys */
    Text kind;
    int lists_parties; /* false if the parties are the accounts whose balances have changed */
    Reader postings;
} Movement;

/* An `AccountState` up to its held amount. Units stay text, because they can exceed 64 bits. */
typedef struct {
    Text name, currency, amount, balance, held;
    uint64_t decimals, version;
} EntryState;

/* Skip a value of verified terms. Unlike a payload, it can contain `bin`. */
static int skip_field(Reader *reader, int depth)
{
    Text bytes;
    if (!left(reader) || !depth)
        return 0;
    const uint8_t mark = *reader->at;
    if (mark == 0xc4)
        return read_bytes(reader, &bytes);
    if (mark < 0x80 || mark >= 0xa0) /* neither a short map nor a short array */
        return read_value(reader, MAX_DEPTH);
    reader->at++;
    for (int count = (mark & 15) * (mark < 0x90 ? 2 : 1); count; count--)
        if (!skip_field(reader, depth - 1))
            return 0;
    return 1;
}

static int is_word(Text text, const char *word)
{
    return text.size == strlen(word) && !memcmp(text.bytes, word, text.size);
}

/* Read the terms up to and including a transfer's postings or a follow-up's original. */
static int read_terms(Reader *reader, Movement *movement, size_t *unread_fields)
{
    Transfer *texts = &movement->texts;
    size_t fields;
    if (!read_short_array(reader, &fields) || fields < 5 || !read_text(reader, &movement->kind) ||
        !read_optional(reader, &texts->date, 10) || !read_optional(reader, &texts->memo, MAX_MEMO) ||
        !read_optional(reader, &texts->reference, MAX_REFERENCE))
        return 0;
    const Text kind = movement->kind;
    *unread_fields = fields - 5;
    texts->original = (Text){NULL, 0};
    movement->postings = *reader;
    movement->lists_parties = is_word(kind, "transfer");
    if (!movement->lists_parties)
        return (is_word(kind, "capture") || is_word(kind, "reverse") || is_word(kind, "void") ||
                is_word(kind, "expire") || is_word(kind, "increase")) &&
               read_bytes(reader, &texts->original) && texts->original.size == ID;
    if (!skip_field(reader, MAX_DEPTH) || !left(reader))
        return 0;
    if (*reader->at != (uint8_t)*NIL) /* `hold_s` */
        movement->kind = (Text){(const uint8_t *)"hold", 4};
    return 1;
}

/* Read the decision of a transfer or a follow-up. Fails for an itemized capture, because a page is
 * charged for the follow-up before that capture too (`DecisionSet.with_original`). */
static int read_movement(Text raw, Movement *movement)
{
    const Decision *decision = &movement->decision;
    Transfer *texts = &movement->texts;
    Text kind;
    size_t fields;
    if (!read_decision(raw, &movement->decision))
        return 0;
    Reader reader = reader_of(unsalted(decision->parts[0]));
    if (!SKIP(&reader, "\x96") || !read_bytes(&reader, &texts->id) || texts->id.size != ID ||
        !read_text(&reader, &texts->scope) || !read_text(&reader, &kind) ||
        !read_value(&reader, MAX_DEPTH) || !read_terms(&reader, movement, &fields))
        return 0;
    for (; fields; fields--)
        if (!skip_field(&reader, MAX_DEPTH))
            return 0;
    Reader last = reader_of(unsalted(decision->parts[decision->count - 1]));
    const int is_itemized = SKIP(&last, "\x92\x04"); /* `Amounts` */
    if (is_itemized && !is_word(kind, "void") && !is_word(kind, "expire")) {
        movement->lists_parties = 1;
        movement->postings = last;
    }
    return (is_itemized ? !is_word(kind, "capture") : decision->is_accepted) &&
           read_signatures(&reader, texts) && !left(&reader);
}

static int read_entry_state(Text result, EntryState *state)
{
    if (!read_state_name(result, &state->name))
        return 0;
    Reader reader = {state->name.bytes + state->name.size, result.bytes + result.size};
    return read_text(&reader, &state->currency) && read_unsigned(&reader, &state->decimals) &&
           state->decimals <= MAX_DECIMALS && read_unsigned(&reader, &state->version) &&
           read_text(&reader, &state->amount) && read_text(&reader, &state->balance) &&
           read_text(&reader, &state->held);
}

/* Find the state of the account `name`, and list the accounts of `Decision.postings`. */
static int read_parties(const Movement *movement, Text name, EntryState *own,
                        Text parties[MAX_POSTINGS], size_t *count)
{
    const Decision *decision = &movement->decision;
    int has_own = 0;
    *count = 0;
    for (size_t part = 1; part < decision->count; part++) {
        const Text result = unsalted(decision->parts[part]);
        EntryState state;
        if (result.size < 2 || result.bytes[1] != 1) /* the tag of an `AccountState` */
            continue;
        if (!read_entry_state(result, &state))
            return 0;
        if (!compare(&state.name, &name)) {
            *own = state;
            has_own = 1;
        }
        if (!is_word(state.amount, "0"))
            parties[(*count)++] = state.name;
    }
    if (!movement->lists_parties)
        return has_own;
    Reader reader = movement->postings;
    if (!read_short_array(&reader, count) || *count > MAX_POSTINGS)
        return 0;
    for (size_t i = 0; i < *count; i++)
        if (!SKIP(&reader, "\x93") || !read_text(&reader, &parties[i]) || !skip_field(&reader, 1) ||
            !skip_field(&reader, 1))
            return 0;
    return has_own;
}

/* Write the decimal text of units as a JSON string with exactly `decimals` decimals. */
static void write_amount(Writer *writer, Text units, size_t decimals)
{
    static const char zeros[MAX_DECIMALS + 1] = "000000000000000000";
    Reader digits = reader_of(units);
    WRITE(writer, "\"");
    if (SKIP(&digits, "-"))
        WRITE(writer, "-");
    const size_t fraction = left(&digits) < decimals ? left(&digits) : decimals;
    if (left(&digits) == fraction)
        WRITE(writer, "0");
    write_raw(writer, digits.at, left(&digits) - fraction);
    if (decimals)
        WRITE(writer, ".");
    write_raw(writer, zeros, decimals - fraction);
    write_raw(writer, digits.end - fraction, fraction);
    WRITE(writer, "\"");
}

/* Write the parties in their order, without repetitions and without `own`. */
static void write_counterparties(Writer *writer, const Text *parties, size_t count, Text own)
{
    size_t written = 0;
    WRITE(writer, "[");
    for (size_t i = 0; i < count; i++) {
        int is_new = compare(&parties[i], &own);
        for (size_t earlier = 0; is_new && earlier < i; earlier++)
            is_new = compare(&parties[earlier], &parties[i]);
        if (!is_new)
            continue;
        if (written++)
            WRITE(writer, ",");
        write_string(writer, parties[i]);
    }
    WRITE(writer, "]");
}

/* The place of a decision in the chain, and the time of its block. */
typedef struct {
    uint64_t index, position, time_us;
} Stamp;

/* Write the JSON of the entry that a movement has made in the account `name`. */
static int write_entry(Writer *writer, const Movement *movement, Text name, Stamp stamp,
                       int shows_author)
{
    const Decision *decision = &movement->decision;
    const Transfer *texts = &movement->texts;
    uint8_t buffer[NUMBER_TEXT], time[sizeof "\"2026-03-31T12:00:00.000000Z\"" - 1];
    Writer clock = {time, time + sizeof time, 0};
    Text parties[MAX_POSTINGS], author = {NULL, 0};
    EntryState own = {.decimals = 0};
    size_t count;
    if (!read_parties(movement, name, &own, parties, &count) || !write_time(&clock, stamp.time_us))
        return 0;
    if (shows_author && decision->has_author) {
        Reader reader = reader_of(unsalted(decision->parts[decision->count]));
        if (!read_text(&reader, &author))
            return 0;
    }
    WRITE(writer, "{\"version\":");
    write_text(writer, format_units(buffer, (int64_t)own.version, 0));
    WRITE(writer, ",\"kind\":");
    write_string(writer, movement->kind);
    WRITE(writer, ",\"transfer\":");
    write_uuid(writer, texts->id);
    WRITE(writer, ",\"amount\":");
    write_amount(writer, own.amount, own.decimals);
    WRITE(writer, ",\"balance\":");
    write_amount(writer, own.balance, own.decimals);
    WRITE(writer, ",\"held\":");
    write_amount(writer, own.held, own.decimals);
    WRITE(writer, ",\"currency\":");
    write_string(writer, own.currency);
    WRITE(writer, ",\"date\":");
    write_string(writer, texts->date.size ? texts->date : (Text){time + 1, 10});
    WRITE(writer, ",\"timestamp\":");
    write_raw(writer, time, sizeof time);
    WRITE(writer, ",\"index\":");
    write_text(writer, format_units(buffer, (int64_t)stamp.index, 0));
    WRITE(writer, ",\"position\":");
    write_text(writer, format_units(buffer, (int64_t)stamp.position, 0));
    WRITE(writer, ",\"memo\":");
    write_string(writer, texts->memo);
    WRITE(writer, ",\"reference\":");
    write_string(writer, texts->reference);
    WRITE(writer, ",\"counterparties\":");
    write_counterparties(writer, parties, count, name);
    WRITE(writer, ",\"signers\":");
    write_signers(writer, texts);
    WRITE(writer, ",\"author\":");
    write_string(writer, author);
    WRITE(writer, "}");
    return 1;
}

/* The decisions that `ledger_describe_entries` has received. */
typedef struct {
    const uint8_t *bytes;
    const uint32_t *sizes;
    size_t count;
} Inputs;

/* Return the decision with this id, or an empty text. */
static Text find_decision(Inputs inputs, Text id)
{
    for (size_t i = 0; i < inputs.count; i++) {
        const Text raw = next_input(&inputs.bytes, inputs.sizes[i]);
        Reader reader = reader_of(raw);
        if (SKIP(&reader, "\x93\xc4\x10") && skip_bytes(&reader, (const char *)id.bytes, ID))
            return raw;
    }
    return (Text){NULL, 0};
}

/* Give a follow-up the texts of its originals, and add up their sizes. If an original is not among
 * the inputs, its id remains in `texts->original`. */
static int inherit_texts(Transfer *texts, Inputs inputs, size_t *inherited_bytes)
{
    enum { MAX_ORIGINALS = 2 }; /* a reversal has a capture, which has a hold */
    for (int count = 0; texts->original.size; count++) {
        const Text raw = find_decision(inputs, texts->original);
        Movement original;
        if (!raw.size)
            return 1;
        if (count == MAX_ORIGINALS || !read_movement(raw, &original))
            return 0;
        texts->memo = texts->memo.size ? texts->memo : original.texts.memo;
        texts->reference = texts->reference.size ? texts->reference : original.texts.reference;
        texts->original = original.texts.original;
        *inherited_bytes += raw.size;
    }
    return 1;
}

/* Write one element of the list that `describe_entries` returns. */
static int describe_entry(Writer *writer, Text raw, Inputs inputs, Text name, Stamp stamp,
                          int shows_author)
{
    Movement movement;
    size_t inherited_bytes = 0;
    if (!read_movement(raw, &movement) || !inherit_texts(&movement.texts, inputs, &inherited_bytes))
        return 0;
    if (movement.texts.original.size) {
        WRITE(writer, "\xc4\x10");
        write_text(writer, movement.texts.original);
        return !writer->is_full;
    }
    WRITE(writer, "\x92");
    write_unsigned(writer, inherited_bytes);
    const Writer header = begin_length(writer);
    if (!write_entry(writer, &movement, name, stamp, shows_author) || writer->is_full)
        return 0;
    end_length(header, BIN_32, (size_t)(writer->at - header.at) - HEADER_32);
    return 1;
}

/* Write a list with an element for each of the first `stamp_count` decisions, and nil once the
 * output is full. The other decisions are originals. Returns 0 if the list does not fit. */
int ledger_describe_entries(const uint8_t *bytes, const uint32_t *sizes, size_t count,
                            const Stamp *stamps, size_t stamp_count, const uint8_t *name,
                            size_t name_size, int shows_authors, uint8_t *output,
                            size_t *output_size)
{
    Writer writer = {output, output + *output_size, 0};
    const Inputs inputs = {bytes, sizes, count};
    if (stamp_count > count || *output_size < HEADER_32 + stamp_count)
        return 0;
    write_number(&writer, ARRAY_32, 4, stamp_count);
    int is_full = 0;
    for (size_t i = 0; i < stamp_count; i++) {
        const size_t later_nils = stamp_count - i - 1;
        Writer next = {writer.at, writer.end - later_nils, 0};
        if (!is_full && describe_entry(&next, next_input(&bytes, sizes[i]), inputs,
                                       (Text){name, name_size}, stamps[i], shows_authors))
            writer.at = next.at;
        else
            WRITE(&writer, NIL);
        is_full |= next.is_full;
    }
    *output_size = (size_t)(writer.at - output);
    return !writer.is_full;
}
