/* Sends lookups as fast as a server answers them, and prints how many were answered and lost.
 *
 * load ADDRESS PORT FIRST_SOURCE SOURCES WINDOW SECONDS MAPPINGS SEED TEMPLATE
 *
 * WINDOW requests are in flight at a time, from SOURCES consecutive addresses. TEMPLATE is a
 * Map-Request in hex that ends with an address in 10.0.0.0/8. Each request gets a new nonce and a
 * random one of the first MAPPINGS addresses. */
#include "udp.h"
#include <poll.h>
#include <time.h>

enum { MAX_SOURCES = 64, MAX_WINDOW = 4096, BATCH = 64 };
static const uint64_t LOST_AFTER_NS = 500000000;

struct slot { /* holds one request in flight */
    uint64_t sent_at;
    uint64_t nonce; /* modulo MAX_WINDOW it is the slot's index; 0 marks a free slot */
};

static struct slot slots[MAX_WINDOW];
static struct pollfd sources[MAX_SOURCES];
static int source_count, window, template_size;
static uint8_t template[MAX_DATAGRAM];
static uint32_t mappings;
static uint64_t random_state, requests, answered, lost;

static uint8_t buffers[BATCH][MAX_DATAGRAM];
static struct iovec vectors[BATCH];
static struct mmsghdr messages[BATCH];

static uint64_t now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1000000000ull + time.tv_nsec;
}

static uint32_t random_host(void) { /* xorshift64* */
    random_state ^= random_state >> 12;
    random_state ^= random_state << 25;
    random_state ^= random_state >> 27;
    return (random_state * 2685821657736338717ull >> 32) % mappings;
}

static void prepare_message(int index, int size) {
    vectors[index] = (struct iovec){buffers[index], size};
    messages[index].msg_hdr = (struct msghdr){.msg_iov = vectors + index, .msg_iovlen = 1};
}

/* Send a request for each free slot of a source. One that the kernel refuses counts as lost. */
static void send_requests(int source) {
    uint64_t time = now();
    int count = 0;
    for (int i = source; i < window && count < BATCH; i += source_count) {
        if (slots[i].nonce) continue;
        requests++;
        slots[i] = (struct slot){time, requests * MAX_WINDOW + i};
        uint32_t eid = htonl(10u << 24 | random_host());
        memcpy(buffers[count], template, template_size);
        memcpy(buffers[count] + NONCE_AT, &slots[i].nonce, 8);
        memcpy(buffers[count] + template_size - 4, &eid, 4);
        prepare_message(count++, template_size);
    }
    if (count) sendmmsg(sources[source].fd, messages, count, 0);
}

static void receive_answers(int source) {
    for (int i = 0; i < BATCH; i++) prepare_message(i, MAX_DATAGRAM);
    int count = recvmmsg(sources[source].fd, messages, BATCH, MSG_DONTWAIT, NULL);
    for (int i = 0; i < count; i++) {
        uint64_t nonce;
        memcpy(&nonce, buffers[i] + NONCE_AT, 8);
        struct slot *slot = slots + nonce % MAX_WINDOW;
        if (messages[i].msg_len < NONCE_END || !nonce || slot->nonce != nonce) continue;
        answered++;
        slot->nonce = 0;
    }
}

static void expire_requests(uint64_t time) {
    for (int i = 0; i < window; i++) {
        if (slots[i].nonce && time > slots[i].sent_at + LOST_AFTER_NS) {
            slots[i].nonce = 0;
            lost++;
        }
    }
}

static void open_sources(const char *first_source, const char *server, int port) {
    struct in_addr first;
    struct sockaddr_in remote = {.sin_family = AF_INET, .sin_port = htons(port)};
    if (inet_pton(AF_INET, first_source, &first) != 1) die(first_source);
    if (inet_pton(AF_INET, server, &remote.sin_addr) != 1) die(server);
    for (int i = 0; i < source_count; i++) {
        struct in_addr local = {htonl(ntohl(first.s_addr) + i)};
        sources[i] = (struct pollfd){open_socket(inet_ntoa(local), 0), POLLIN, 0};
        if (connect(sources[i].fd, (struct sockaddr *)&remote, sizeof remote)) die(server);
    }
}

int main(int argc, char **argv) {
    if (argc != 10) die("usage: see the top of load.c");
    source_count = atoi(argv[4]);
    window = atoi(argv[5]);
    mappings = atoi(argv[7]);
    random_state = atoi(argv[8]) + 0x9E3779B97F4A7C15ull; /* xorshift needs a state other than 0 */
    if (source_count > MAX_SOURCES || window > MAX_WINDOW || !mappings) die("out of bounds");
    for (const char *hex = argv[9]; sscanf(hex, "%2hhx", template + template_size) == 1; hex += 2)
        template_size++;
    open_sources(argv[3], argv[1], atoi(argv[2]));

    uint64_t expired_at = now();
    uint64_t end = expired_at + atof(argv[6]) * 1e9;
    for (uint64_t time = now(); time < end; time = now()) {
        for (int i = 0; i < source_count; i++) send_requests(i);
        poll(sources, source_count, 50);
        for (int i = 0; i < source_count; i++)
            if (sources[i].revents & POLLIN) receive_answers(i);
        if (time - expired_at > LOST_AFTER_NS / 10) {
            expire_requests(time);
            expired_at = time;
        }
    }
    printf("%lu %lu\n", answered, lost);
    return 0;
}
