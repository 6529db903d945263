/* Validates and parses batches of canonical transactions without creating Python objects.
 *
 * A canonical transaction is msgpack `[id, user_id, kind, payload]` in the encoding described in
 * `consensus/transaction.py`. `consensus/fast_codec.py` calls this code through ctypes and falls back
 * to msgspec. Python rechecks every rejected transaction, so a false rejection is harmless, but a
 * false acceptance is a bug. No function reads beyond the given size. For `storage/index/`,
 * transactions are parsed in place within their block bodies.
 */

#include <stddef.h>
#include <stdint.h>
#include <string.h>

enum { ID = 16, MAX_TRANSACTION = 64 * 1024, MAX_USER_ID = 256, MAX_KIND = 64, MAX_DEPTH = 32 };

typedef struct {
    const uint8_t *at, *end;
} Reader;

typedef struct {
    const uint8_t *bytes;
    size_t size;
} Text;

static size_t left(const Reader *reader)
{
    return (size_t)(reader->end - reader->at);
}

/* Read a big-endian number of 1, 2, 4 or 8 bytes. A value below `least` is not canonical. */
static int read_number(Reader *reader, size_t size, uint64_t least, uint64_t *number)
{
    if (left(reader) < size)
        return 0;
    *number = 0;
    for (size_t i = 0; i < size; i++)
        *number = *number << 8 | *reader->at++;
    return *number >= least;
}

/* Return true if 8 bytes are ASCII without NUL. Subtracting 1 from NUL sets its high bit. */
static int is_ascii_word(const uint8_t *bytes)
{
    uint64_t word;
    memcpy(&word, bytes, sizeof word);
    return !((word | (word - 0x0101010101010101)) & 0x8080808080808080);
}

/* Return true for valid UTF-8 (RFC 3629) without NUL. */
static int is_text(const uint8_t *at, const uint8_t *end)
{
    while (at < end) {
        if (end - at >= 8 && is_ascii_word(at)) {
            at += 8;
            continue;
        }
        const uint8_t first = *at++;
        if (first && first < 0x80)
            continue;
        if (first < 0xc2 || first > 0xf4)
            return 0;
        const int following = first < 0xe0 ? 1 : first < 0xf0 ? 2 : 3;
        if (end - at < following)
            return 0;
        /* Reject overlong forms, surrogates and code points above U+10FFFF. */
        const uint8_t least = first == 0xe0 ? 0xa0 : first == 0xf0 ? 0x90 : 0x80;
        const uint8_t most = first == 0xed ? 0x9f : first == 0xf4 ? 0x8f : 0xbf;
        if (*at < least || *at > most)
            return 0;
        for (int i = 1; i < following; i++)
            if ((at[i] & 0xc0) != 0x80)
                return 0;
        at += following;
    }
    return 1;
}

static int read_text(Reader *reader, Text *text)
{
    uint64_t size;
    if (!left(reader))
        return 0;
    const uint8_t mark = *reader->at++;
    if (mark >= 0xa0 && mark < 0xc0)
        size = mark - 0xa0;
    else if (!(mark == 0xd9 && read_number(reader, 1, 32, &size)) &&
             !(mark == 0xda && read_number(reader, 2, 256, &size)))
        return 0;
    if (size > left(reader))
        return 0;
    *text = (Text){reader->at, size};
    reader->at += size;
    return is_text(text->bytes, reader->at);
}

static int compare(const Text *one, const Text *other)
{
    const size_t shared = one->size < other->size ? one->size : other->size;
    const int difference = memcmp(one->bytes, other->bytes, shared);
    return difference ? difference : (one->size > other->size) - (one->size < other->size);
}

/* Validate and skip a payload value with at most `depth` levels of nested containers. */
static int read_value(Reader *reader, int depth)
{
    uint64_t number, count;
    Text text, before = {NULL, 0};
    int is_map = 0;
    if (!left(reader))
        return 0;
    const uint8_t mark = *reader->at;
    if ((mark >= 0xa0 && mark < 0xc0) || mark == 0xd9 || mark == 0xda)
        return read_text(reader, &text);
    reader->at++;
    if (mark < 0x80 || mark >= 0xe0 || mark == 0xc0 || mark == 0xc2 || mark == 0xc3)
        return 1; /* fixint, null, false, true */
    switch (mark) {
    case 0xcb: /* a float, which must be finite */
        return read_number(reader, 8, 0, &number) && (number >> 52 & 0x7ff) != 0x7ff;
    case 0xcc:
        return read_number(reader, 1, 1 << 7, &number);
    case 0xcd:
        return read_number(reader, 2, 1 << 8, &number);
    case 0xce:
        return read_number(reader, 4, 1 << 16, &number);
    case 0xcf:
        return read_number(reader, 8, (uint64_t)1 << 32, &number);
    case 0xd0: /* below -32, -2^7, -2^15 and -2^31 */
        return read_number(reader, 1, 0x80, &number) && number < 0xe0;
    case 0xd1:
        return read_number(reader, 2, 0x8000, &number) && number < 0xff80;
    case 0xd2:
        return read_number(reader, 4, 0x80000000, &number) && number < 0xffff8000;
    case 0xd3:
        return read_number(reader, 8, (uint64_t)1 << 63, &number) && number < 0xffffffff80000000;
    case 0xdc:
    case 0xde:
        is_map = mark == 0xde;
        if (!read_number(reader, 2, 16, &count))
            return 0;
        break;
    default:
        if (mark >= 0xa0) /* bin, ext, float 32, or a 32-bit length, which exceeds the size limit */
            return 0;
        is_map = mark < 0x90;
        count = mark & 0x0f;
    }
    if (!depth)
        return 0;
    for (; count; count--) {
        if (is_map) {
            if (!read_text(reader, &text) || (before.bytes && compare(&before, &text) >= 0))
                return 0;
            before = text;
        }
        if (!read_value(reader, depth - 1))
            return 0;
    }
    return 1;
}

static int is_reserved(const Text *kind)
{
    static const Text reserved[] = {{(const uint8_t *)"genesis", 7},
                                    {(const uint8_t *)"membership", 10}};
    return !compare(kind, &reserved[0]) || !compare(kind, &reserved[1]);
}

/* Skip the id of a canonical transaction and read its user and kind. */
static int read_head(Reader *reader, Text *user, Text *kind)
{
    static const uint8_t head[] = {0x94, 0xc4, ID};
    if (left(reader) < sizeof head + ID || memcmp(reader->at, head, sizeof head))
        return 0;
    reader->at += sizeof head + ID;
    return read_text(reader, user) && user->size && user->size <= MAX_USER_ID &&
           read_text(reader, kind) && kind->size && kind->size <= MAX_KIND;
}

/* Count the leading transactions in `bytes` that are canonical and have no reserved kind.
 * `borders` receives the start and end offset of each user id, unless it is NULL. */
size_t ledger_find_users(const uint8_t *bytes, const uint32_t *sizes, size_t count,
                         uint32_t (*borders)[2])
{
    const uint8_t *next = bytes;
    for (size_t i = 0; i < count; i++) {
        Reader reader = {next, next + sizes[i]};
        Text user, kind;
        if (sizes[i] > MAX_TRANSACTION || !read_head(&reader, &user, &kind) || is_reserved(&kind) ||
            !read_value(&reader, MAX_DEPTH) || left(&reader))
            return i;
        if (borders) {
            borders[i][0] = (uint32_t)(user.bytes - bytes);
            borders[i][1] = borders[i][0] + (uint32_t)user.size;
        }
        next = reader.end;
    }
    return count;
}

/* zlib-compatible CRC-32, computed four bits at a time. */
static uint32_t crc32_of(const Text *text)
{
    static const uint32_t table[16] = {
        0x00000000, 0x1db71064, 0x3b6e20c8, 0x26d930ac, 0x76dc4190, 0x6b6b51f4,
        0x4db26158, 0x5005713c, 0xedb88320, 0xf00f9344, 0xd6d6a3e8, 0xcb61b38c,
        0x9b64c2b0, 0x86d3d2d4, 0xa00ae278, 0xbdbdf21c};
    uint32_t sum = 0xffffffff;
    for (size_t i = 0; i < text->size; i++) {
        sum ^= text->bytes[i];
        sum = table[sum & 15] ^ sum >> 4;
        sum = table[sum & 15] ^ sum >> 4;
    }
    return ~sum;
}

/* Read the transaction count from the array header of a block body. */
static int read_count(Reader *body, uint64_t *count)
{
    if (!read_number(body, 1, 0x90, count))
        return 0;
    if (*count == 0xdc)
        return read_number(body, 2, 16, count);
    *count -= 0x90;
    return *count < 16;
}

/* Read the next transaction of a body, encoded as `bin` with a length of 1, 2 or 4 bytes. */
static int read_transaction(Reader *body, Reader *transaction)
{
    uint64_t mark, size;
    if (!read_number(body, 1, 0xc4, &mark) || mark > 0xc6 ||
        !read_number(body, (size_t)1 << (mark - 0xc4), 0, &size) || size > left(body))
        return 0;
    *transaction = (Reader){body->at, body->at + size};
    body->at += size;
    return 1;
}

/* Store the offset of each transaction's length prefix, followed by the size of the body.
 * Returns true if the body consists of exactly `count` transactions. */
int ledger_find_starts(const uint8_t *bytes, size_t size, size_t count, uint32_t *starts)
{
    Reader body = {bytes, bytes + size}, transaction;
    uint64_t declared;
    if (!read_count(&body, &declared) || declared != count)
        return 0;
    for (size_t i = 0; i < count; i++) {
        starts[i] = (uint32_t)(body.at - bytes);
        if (!read_transaction(&body, &transaction))
            return 0;
    }
    starts[count] = (uint32_t)size;
    return !left(&body);
}

/* Extract the id, the user id's offsets and the kind's CRC-32 from each transaction in concatenated
 * bodies. Returns true if there are exactly `count` transactions with canonical leading fields. */
int ledger_read_heads(const uint8_t *bytes, size_t size, size_t count, uint8_t (*ids)[ID],
                      uint32_t (*borders)[2], uint32_t *kinds)
{
    Reader bodies = {bytes, bytes + size}, transaction;
    Text user, kind;
    size_t i = 0;
    for (uint64_t more; left(&bodies);) {
        if (!read_count(&bodies, &more) || more > count - i)
            return 0;
        for (; more; more--, i++) {
            if (!read_transaction(&bodies, &transaction))
                return 0;
            const uint8_t *start = transaction.at;
            if (!read_head(&transaction, &user, &kind))
                return 0;
            memcpy(ids[i], start + 3, ID);
            borders[i][0] = (uint32_t)(user.bytes - bytes);
            borders[i][1] = borders[i][0] + (uint32_t)user.size;
            kinds[i] = crc32_of(&kind);
        }
    }
    return i == count;
}
