/* Helpers that the load generator and the servers share. */
#pragma once
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/in.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

enum { RECEIVE_BUFFER = 4 << 20, MAX_DATAGRAM = 2048 };
enum { NONCE_AT = 4, NONCE_END = 12 }; /* RFC 9301, section 5.2 */

static void die(const char *message) {
    perror(message);
    exit(2);
}

/* Open a UDP socket at an address, with a buffer that holds a burst. */
static int open_socket(const char *address, int port) {
    int fd = socket(AF_INET, SOCK_DGRAM, 0);
    int size = RECEIVE_BUFFER;
    struct sockaddr_in local = {.sin_family = AF_INET, .sin_port = htons(port)};
    if (fd < 0 || inet_pton(AF_INET, address, &local.sin_addr) != 1) die(address);
    if (setsockopt(fd, SOL_SOCKET, SO_RCVBUFFORCE, &size, sizeof size))
        setsockopt(fd, SOL_SOCKET, SO_RCVBUF, &size, sizeof size);
    if (bind(fd, (struct sockaddr *)&local, sizeof local)) die(address);
    return fd;
}
