// slow_disk FILE PROGRAM [ARGUMENT...]: runs a program, and delays each of its syncs by DELAY_MS
// while FILE exists. The program keeps this process ID.
//
// LD_PRELOAD has no effect on etcd, because Go makes its system calls directly. This launcher
// intercepts them with seccomp_unotify(2) instead, which needs Linux 5.5 but no privileges.

#include <err.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

static int listener;

// Makes every sync of this process and its descendants wait for a response on `listener`.
static void intercept_syncs(void) {
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    // Without SPEC_ALLOW, older kernels slow the program down with speculation mitigations.
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0) err(1, "prctl");
    listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program);
    if (listener < 0) err(1, "seccomp");
}

static void continue_sync(uint64_t id) {
    struct seccomp_notif_resp response = {.id = id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
    // This fails if a signal has interrupted the sync, which the program then repeats.
    ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
}

static void *continue_sync_later(void *id) {
    usleep(DELAY_MS * 1000);
    continue_sync((uintptr_t)id);
    return NULL;
}

static void supervise(const char *file) {
    for (;;) {
        struct seccomp_notif sync = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &sync) != 0) {
            if (errno != EINTR && errno != ENOENT) err(1, "ioctl");
        } else if (access(file, F_OK) != 0) {
            continue_sync(sync.id);
        } else {
            // Concurrent syncs must not wait for each other.
            pthread_t thread;
            errno = pthread_create(&thread, NULL, continue_sync_later, (void *)(uintptr_t)sync.id);
            if (errno != 0) err(1, "pthread_create");
            pthread_detach(thread);
        }
    }
}

int main(int count, char **arguments) {
    if (count < 3) errx(2, "usage: slow_disk FILE PROGRAM [ARGUMENT...]");
    intercept_syncs();
    pid_t program = getpid();
    pid_t child = fork();
    if (child < 0) err(1, "fork");
    if (child == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        if (getppid() == program) supervise(arguments[1]);
        return 0;
    }
    // The listener is closed on exec.
    execvp(arguments[2], arguments + 2);
    err(1, "%s", arguments[2]);
}
