/* A minimal map server: it answers a Map-Request for an IPv4 host with a Map-Reply (RFC 9301,
 * sections 5.2 and 5.4), from a hash table of encoded records. It has no limits, peers,
 * subscriptions, notifications or replication.
 *
 * plain ADDRESS PORT FILE
 *
 * For each mapping, FILE has the address (4 bytes), the length of the record (2 bytes) and the
 * record. Numbers are in network byte order. */
#include "udp.h"

enum { MAP_REQUEST = 1, AFI_NONE = 0, AFI_IPV4 = 1, AFI_IPV6 = 2, ENTRY_HEADER = 6 };

struct entry {
    uint32_t eid;
    uint32_t offset; /* of the record's length in the file; 0 marks a free slot */
};

static uint8_t *contents;
static struct entry *table;
static uint32_t mask;

static uint16_t read16(const uint8_t *at) { return at[0] << 8 | at[1]; }

static uint32_t read32(const uint8_t *at) { return (uint32_t)read16(at) << 16 | read16(at + 2); }

/* Return the slot that holds an address, or the free slot where it belongs. */
static struct entry *find(uint32_t eid) {
    uint32_t slot = (eid * 2654435761u) >> 7 & mask; /* Knuth's multiplicative hash */
    while (table[slot].offset && table[slot].eid != eid) slot = (slot + 1) & mask;
    return table + slot;
}

static void load(const char *path) {
    FILE *file = fopen(path, "rb");
    if (!file || fseek(file, 0, SEEK_END)) die(path);
    long size = ftell(file);
    rewind(file);
    contents = malloc(size);
    if (!contents || fread(contents, 1, size, file) != (size_t)size) die(path);
    fclose(file);

    long count = 0;
    for (long at = 0; at < size; at += ENTRY_HEADER + read16(contents + at + 4)) count++;
    uint32_t slots = 1;
    while (slots < 2 * count) slots *= 2;
    mask = slots - 1;
    table = calloc(slots, sizeof *table);
    if (!table) die("calloc");
    for (long at = 0; at < size; at += ENTRY_HEADER + read16(contents + at + 4)) {
        uint32_t eid = read32(contents + at);
        *find(eid) = (struct entry){eid, at + 4};
    }
}

/* Return the length of an address with its AFI, or 0 if the family is unknown. */
static int address_length(const uint8_t *data, const uint8_t *end) {
    if (data + 2 > end) return 0;
    switch (read16(data)) {
    case AFI_NONE: return 2;
    case AFI_IPV4: return 6;
    case AFI_IPV6: return 18;
    }
    return 0;
}

/* Write the reply to a request and return its length, or 0 if there is no reply. */
static int answer(const uint8_t *request, int size, uint8_t *reply) {
    const uint8_t *at = request + NONCE_END;
    const uint8_t *end = request + size;
    if (size < NONCE_END || request[0] >> 4 != MAP_REQUEST || request[3] != 1) return 0;
    int itr_rlocs = (request[2] & 31) + 1;
    for (int i = 0; i < 1 + itr_rlocs; i++) { /* Skip the source EID and the ITR-RLOCs. */
        int length = address_length(at, end);
        if (!length) return 0;
        at += length;
    }
    if (at + 8 > end || at[1] != 32 || read16(at + 2) != AFI_IPV4) return 0;
    uint32_t offset = find(read32(at + 4))->offset;
    if (!offset) return 0;
    int length = read16(contents + offset);
    memcpy(reply, (uint8_t[]){0x20, 0, 0, 1}, 4); /* a Map-Reply with one record */
    memcpy(reply + NONCE_AT, request + NONCE_AT, 8);
    memcpy(reply + NONCE_END, contents + offset + 2, length);
    return NONCE_END + length;
}

int main(int argc, char **argv) {
    if (argc != 4) die("usage: plain ADDRESS PORT FILE");
    load(argv[3]);
    int fd = open_socket(argv[1], atoi(argv[2]));
    uint8_t request[MAX_DATAGRAM], reply[MAX_DATAGRAM];
    puts("ready");
    fflush(stdout);
    for (;;) {
        struct sockaddr_in from;
        socklen_t size = sizeof from;
        ssize_t received = recvfrom(fd, request, sizeof request, 0, (struct sockaddr *)&from, &size);
        int length = received > 0 ? answer(request, received, reply) : 0;
        if (length) sendto(fd, reply, length, 0, (struct sockaddr *)&from, size);
    }
}
