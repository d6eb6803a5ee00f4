/* Returns every datagram to its sender. This is the upper limit for the rate of any server.
 *
 * echo ADDRESS PORT */
#include "udp.h"

int main(int argc, char **argv) {
    if (argc != 3) die("usage: echo ADDRESS PORT");
    int fd = open_socket(argv[1], atoi(argv[2]));
    uint8_t data[MAX_DATAGRAM];
    puts("ready");
    fflush(stdout);
    for (;;) {
        struct sockaddr_in from;
        socklen_t size = sizeof from;
        ssize_t length = recvfrom(fd, data, sizeof data, 0, (struct sockaddr *)&from, &size);
        if (length > 0) sendto(fd, data, length, 0, (struct sockaddr *)&from, size);
    }
}
