/* Preloaded into nodes, to partition the network without root. A process cannot exchange data with
 * a port while the file $FIREWALL_RULES/PID-PORT exists. Only the side that has opened a TCP
 * connection sees the other side's listening port, so that side blocks both directions. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

/* Returns whether `address` is blocked, and sets errno if it is. Without an address, checks the
 * peer of `fd`. */
static int is_blocked(int fd, const struct sockaddr *address) {
    struct sockaddr_storage peer;
    socklen_t length = sizeof peer;
    if (!address) {
        if (getpeername(fd, (struct sockaddr *)&peer, &length) != 0) return 0;
        address = (const struct sockaddr *)&peer;
    }
    if (address->sa_family != AF_INET) return 0;
    int port = ntohs(((const struct sockaddr_in *)address)->sin_port);
    char rule[PATH_MAX];
    snprintf(rule, sizeof rule, "%s/%d-%d", getenv("FIREWALL_RULES"), getpid(), port);
    if (access(rule, F_OK) != 0) return 0;
    errno = ENETUNREACH;
    return 1;
}

int connect(int fd, const struct sockaddr *address, socklen_t length) {
    return is_blocked(fd, address) ? -1 : syscall(SYS_connect, fd, address, length);
}

ssize_t recv(int fd, void *data, size_t size, int flags) {
    return is_blocked(fd, NULL) ? -1 : syscall(SYS_recvfrom, fd, data, size, flags, NULL, NULL);
}

ssize_t send(int fd, const void *data, size_t size, int flags) {
    return is_blocked(fd, NULL) ? -1 : syscall(SYS_sendto, fd, data, size, flags, NULL, 0);
}

ssize_t sendmsg(int fd, const struct msghdr *message, int flags) {
    return is_blocked(fd, message->msg_name) ? -1 : syscall(SYS_sendmsg, fd, message, flags);
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    return is_blocked(fd, NULL) ? -1 : syscall(SYS_writev, fd, parts, count);
}

/* A blocked datagram is dropped without an error, as in a real network. */
ssize_t sendto(int fd, const void *data, size_t size, int flags, const struct sockaddr *address,
               socklen_t length) {
    if (is_blocked(fd, address)) return size;
    return syscall(SYS_sendto, fd, data, size, flags, address, length);
}
