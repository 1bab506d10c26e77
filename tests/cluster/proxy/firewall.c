/* Preloaded into the CLI, so that it can connect only to the port in ALLOWED_PORT. Any other attempt
 * fails and is reported on stderr. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int connect(int fd, const struct sockaddr *address, socklen_t length) {
    if (address->sa_family == AF_INET) {
        int port = ntohs(((const struct sockaddr_in *)address)->sin_port);
        if (port != atoi(getenv("ALLOWED_PORT"))) {
            fprintf(stderr, "firewall: blocked port %d\n", port);
            errno = ENETUNREACH;
            return -1;
        }
    }
    return syscall(SYS_connect, fd, address, length);
}
