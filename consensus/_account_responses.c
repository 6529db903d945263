/* Responses (`transfer_view` in `node/books/account_views.py`). Part of `_accounts.c`. */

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
