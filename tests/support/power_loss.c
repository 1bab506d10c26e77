/* A simulated disk that loses unsynced data, returns I/O errors or fills up. This library is
 * preloaded into a node and intercepts its file operations. Each feature is enabled by a variable:
 *
 *   POWER_LOSS_DIR     The directory whose files are tracked (absolute, no trailing slash).
 *   POWER_LOSS_IMAGE   A directory that receives an image of the synced data. It must contain a
 *                      copy of POWER_LOSS_DIR when the node starts. After a kill, the test restarts
 *                      the node from the image, or from a random mix of the image and the unsynced
 *                      writes.
 *   POWER_LOSS_FAULTS  A directory of fault files, checked on every read, write and sync:
 *     bad-block        Contains "INODE OFFSET". Reads of that page fail with EIO until it is
 *                      overwritten.
 *     eio              Contains "write PREFIX" or "sync PREFIX". While it exists, those calls fail
 *                      with EIO on files whose names start with PREFIX.
 *     stall            While it exists, syncs of tracked files do not return.
 *     size             Contains the disk size in bytes. Writes that would exceed it fail with
 *                      ENOSPC, and statvfs reports the remaining space.
 *
 * Power loss model: creating, renaming, removing and opening a file with O_TRUNC are durable
 * immediately and in order. A file's contents and size become durable page by page, and only
 * through fsync or fdatasync on that file. A rename without a preceding sync therefore leaves an
 * empty file, as on a journaling file system without data ordering. With an image, no real sync is
 * performed. A page that one process has left unsynced stays so until another writes it again, as
 * after a failed sync on Linux.
 *
 * Not intercepted, because Coterie does not use them: mmap, writev, link, truncate.
 */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE /* which would define read and pread inline */
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <limits.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

#define PAGE 4096
#define MAX_FDS 65536
/* Simulated sync latency, similar to a real disk, so that kills often interrupt a sync. */
#define SYNC_US 2000
/* How often a stalled sync checks whether the stall has ended. */
#define STALL_POLL_US 20000

/* A tracked file. Its dirty page bitmap grows with the file. */
struct file {
    char name[PATH_MAX]; /* relative to POWER_LOSS_DIR; empty after the file is removed */
    unsigned char *dirty;
    size_t dirty_bytes;
    off_t min_size; /* the smallest size since the last sync, or -1 if not truncated */
    int image;      /* the image's descriptor, or -1 */
    struct file *next;
};

static pthread_mutex_t lock = PTHREAD_RECURSIVE_MUTEX_INITIALIZER_NP;
static const char *dir, *image, *faults;
static struct file *files;
static struct file *by_fd[MAX_FDS];

__attribute__((constructor)) static void configure(void) {
    dir = getenv("POWER_LOSS_DIR");
    image = getenv("POWER_LOSS_IMAGE");
    faults = getenv("POWER_LOSS_FAULTS");
}

#define REAL(name, ...) \
    static __typeof__(&name) real; \
    if (!real) real = (__typeof__(&name))dlsym(RTLD_NEXT, #name); \
    return real(__VA_ARGS__)

static int real_open(const char *path, int flags, mode_t mode) {
    static int (*real)(const char *, int, ...);
    if (!real) real = (int (*)(const char *, int, ...))dlsym(RTLD_NEXT, "open64");
    return real(path, flags, mode);
}
static ssize_t real_pwrite(int fd, const void *bytes, size_t count, off_t offset) {
    REAL(pwrite64, fd, bytes, count, offset);
}
static ssize_t real_write(int fd, const void *bytes, size_t count) {
    REAL(write, fd, bytes, count);
}
static ssize_t real_pread(int fd, void *bytes, size_t count, off_t offset) {
    REAL(pread64, fd, bytes, count, offset);
}
static int real_ftruncate(int fd, off_t size) { REAL(ftruncate64, fd, size); }
static int real_rename(const char *from, const char *to) { REAL(rename, from, to); }
static int real_unlink(const char *path) { REAL(unlink, path); }
static int real_mkdir(const char *path, mode_t mode) { REAL(mkdir, path, mode); }
static int real_close(int fd) { REAL(close, fd); }
static int real_fdatasync(int fd) { REAL(fdatasync, fd); }
static int real_statvfs(const char *path, struct statvfs *out) { REAL(statvfs, path, out); }

static void die(const char *message) {
    perror(message);
    abort();
}

/* Returns the path relative to the tracked directory, or NULL if it is outside. */
static const char *relative_name(const char *path) {
    size_t length = dir ? strlen(dir) : 0;
    if (!length || strncmp(path, dir, length) || path[length] != '/') return NULL;
    return path + length + 1;
}

static struct file *tracked(int fd) { return fd >= 0 && fd < MAX_FDS ? by_fd[fd] : NULL; }

/* ---- Faults ---- */

/* Reads the first line of a fault file into text. Returns 0 if the fault is not set. */
static int read_fault(const char *name, char *text, size_t size) {
    char path[PATH_MAX];
    if (!faults || snprintf(path, sizeof path, "%s/%s", faults, name) >= PATH_MAX) return 0;
    int fd = real_open(path, O_RDONLY | O_CLOEXEC, 0);
    if (fd < 0) return 0;
    ssize_t result = real_pread(fd, text, size - 1, 0);
    real_close(fd);
    text[result > 0 ? result : 0] = 0;
    text[strcspn(text, "\n")] = 0;
    return result > 0;
}

/* Returns whether a "write" or "sync" on the file must fail, and sets errno if so. */
static int should_fail(struct file *file, const char *op) {
    char text[PATH_MAX];
    size_t length = strlen(op);
    if (!file || !read_fault("eio", text, sizeof text)) return 0;
    if (strncmp(text, op, length) || text[length] != ' ') return 0;
    const char *prefix = text + length + 1;
    if (strncmp(file->name, prefix, strlen(prefix))) return 0;
    errno = EIO;
    return 1;
}

/* Returns whether an access touches the unreadable page, and sets errno if so. */
static int hits_bad_block(int fd, off_t offset, size_t count) {
    char text[64];
    unsigned long long inode;
    long long bad;
    struct stat now;
    if (!tracked(fd) || !read_fault("bad-block", text, sizeof text)) return 0;
    if (sscanf(text, "%llu %lld", &inode, &bad) != 2 || fstat(fd, &now)) return 0;
    bad -= bad % PAGE;
    if (now.st_ino != inode || offset >= bad + PAGE || offset + (off_t)count <= bad) return 0;
    errno = EIO;
    return 1;
}

/* A disk replaces an unreadable sector when it is written. */
static void replace_bad_block(int fd, off_t offset, size_t count) {
    char path[PATH_MAX];
    if (!hits_bad_block(fd, offset, count)) return;
    if (snprintf(path, sizeof path, "%s/bad-block", faults) < PATH_MAX) real_unlink(path);
}

static long long used;

static int add_usage(const char *path, const struct stat *stat, int type, struct FTW *walk) {
    (void)path, (void)walk;
    if (type == FTW_F) used += (long long)stat->st_blocks * 512;
    return 0;
}

/* Returns the free bytes on the disk, or LLONG_MAX if its size is not limited. */
static long long free_space(void) {
    char text[64];
    if (!dir || !read_fault("size", text, sizeof text)) return LLONG_MAX;
    pthread_mutex_lock(&lock);
    used = 0;
    nftw(dir, add_usage, 16, FTW_PHYS);
    long long left = atoll(text) - used;
    pthread_mutex_unlock(&lock);
    return left > 0 ? left : 0;
}

/* Returns whether extending the file to end would exceed the disk size, and sets errno if so. */
static int is_full(int fd, off_t end) {
    struct stat now;
    if (!faults || !tracked(fd) || fstat(fd, &now) || end <= now.st_size) return 0;
    if (end - now.st_size <= free_space()) return 0;
    errno = ENOSPC;
    return 1;
}

#define STATVFS(symbol, type) \
    int symbol(const char *path, struct type *out) { \
        int result = real_statvfs(path, (struct statvfs *)out); \
        long long left = free_space(); \
        if (!result && left != LLONG_MAX) out->f_bavail = out->f_bfree = left / out->f_frsize; \
        return result; \
    }
STATVFS(statvfs, statvfs)
STATVFS(statvfs64, statvfs64)

/* ---- The image ---- */

static void image_path(char *out, const char *name) {
    if (snprintf(out, PATH_MAX, "%s/%s", image, name) >= PATH_MAX) abort();
}

static void make_parents(const char *path) {
    char copy[PATH_MAX];
    strcpy(copy, path);
    for (char *slash = copy + 1; (slash = strchr(slash, '/')); slash++) {
        *slash = 0;
        if (real_mkdir(copy, 0755) && errno != EEXIST) die("power_loss: mkdir");
        *slash = '/';
    }
}

static struct file *find(const char *name) {
    for (struct file *file = files; file; file = file->next)
        if (!strcmp(file->name, name)) return file;
    return NULL;
}

static struct file *track(const char *name) {
    struct file *file = find(name);
    if (file) return file;
    file = calloc(1, sizeof *file);
    strcpy(file->name, name);
    file->image = file->min_size = -1;
    if (image) {
        char path[PATH_MAX];
        image_path(path, name);
        make_parents(path);
        file->image = real_open(path, O_RDWR | O_CREAT | O_CLOEXEC, 0644);
        if (file->image < 0) die("power_loss: open image");
    }
    file->next = files;
    return files = file;
}

static void mark_dirty(struct file *file, off_t from, size_t count) {
    if (!count) return;
    size_t last = (from + count - 1) / PAGE;
    if (last / 8 >= file->dirty_bytes) {
        size_t bytes = (last / 8 + 1) * 2;
        file->dirty = realloc(file->dirty, bytes);
        memset(file->dirty + file->dirty_bytes, 0, bytes - file->dirty_bytes);
        file->dirty_bytes = bytes;
    }
    for (size_t page = from / PAGE; page <= last; page++) file->dirty[page / 8] |= 1 << page % 8;
}

static void sync_page(int fd, struct file *file, off_t offset) {
    char bytes[PAGE];
    ssize_t result = real_pread(fd, bytes, PAGE, offset);
    if (result < 0) die("power_loss: pread");
    if (result && real_pwrite(file->image, bytes, result, offset) != result)
        die("power_loss: write image");
}

/* Copies the dirty pages to the image. Reopens the file, because the caller's descriptor may be
 * write-only. */
static void sync_file(int caller, struct file *file) {
    char path[64];
    struct stat now;
    snprintf(path, sizeof path, "/proc/self/fd/%d", caller);
    int fd = real_open(path, O_RDONLY | O_CLOEXEC, 0);
    if (fd < 0) die("power_loss: reopen");
    if (fstat(fd, &now)) die("power_loss: fstat");
    if (file->min_size >= 0 && real_ftruncate(file->image, file->min_size))
        die("power_loss: truncate image");
    if (real_ftruncate(file->image, now.st_size)) die("power_loss: size image");
    file->min_size = -1;
    for (size_t byte = 0; byte < file->dirty_bytes; byte++) {
        for (int bit = 0; file->dirty[byte] && bit < 8; bit++)
            if (file->dirty[byte] & 1 << bit) sync_page(fd, file, (off_t)(byte * 8 + bit) * PAGE);
        file->dirty[byte] = 0;
    }
    real_close(fd);
}

/* ---- Intercepted calls ---- */

static int on_open(int fd, const char *path, int flags) {
    const char *name = fd < 0 ? NULL : relative_name(path);
    struct stat kind;
    if (!name || fstat(fd, &kind) || !S_ISREG(kind.st_mode)) return fd;
    if (fd >= MAX_FDS) die("power_loss: too many descriptors");
    pthread_mutex_lock(&lock);
    struct file *file = by_fd[fd] = track(name);
    if (image && flags & O_TRUNC && real_ftruncate(file->image, 0)) die("power_loss: truncate");
    pthread_mutex_unlock(&lock);
    return fd;
}

#define OPEN(symbol) \
    int symbol(const char *path, int flags, ...) { \
        va_list rest; \
        va_start(rest, flags); \
        mode_t mode = va_arg(rest, mode_t); \
        va_end(rest); \
        return on_open(real_open(path, flags, mode), path, flags); \
    }
OPEN(open)
OPEN(open64)

int close(int fd) {
    pthread_mutex_lock(&lock);
    if (fd >= 0 && fd < MAX_FDS) by_fd[fd] = NULL;
    int result = real_close(fd);
    pthread_mutex_unlock(&lock);
    return result;
}

/* A duplicated descriptor of a tracked file is also tracked. */
#define FCNTL(symbol) \
    int symbol(int fd, int op, ...) { \
        static int (*real)(int, int, ...); \
        if (!real) real = (int (*)(int, int, ...))dlsym(RTLD_NEXT, #symbol); \
        va_list rest; \
        va_start(rest, op); \
        void *argument = va_arg(rest, void *); \
        va_end(rest); \
        int result = real(fd, op, argument); \
        if ((op == F_DUPFD || op == F_DUPFD_CLOEXEC) && result >= 0 && tracked(fd)) { \
            if (result >= MAX_FDS) die("power_loss: too many descriptors"); \
            by_fd[result] = tracked(fd); \
        } \
        return result; \
    }
FCNTL(fcntl)
FCNTL(fcntl64)

#define PREAD(symbol) \
    ssize_t symbol(int fd, void *bytes, size_t count, off_t offset) { \
        return hits_bad_block(fd, offset, count) ? -1 : real_pread(fd, bytes, count, offset); \
    }
PREAD(pread)
PREAD(pread64)

ssize_t read(int fd, void *bytes, size_t count) {
    if (tracked(fd) && hits_bad_block(fd, lseek(fd, 0, SEEK_CUR), count)) return -1;
    REAL(read, fd, bytes, count);
}

#define PWRITE(symbol) \
    ssize_t symbol(int fd, const void *bytes, size_t count, off_t offset) { \
        if (!tracked(fd)) return real_pwrite(fd, bytes, count, offset); \
        if (should_fail(tracked(fd), "write") || is_full(fd, offset + count)) return -1; \
        replace_bad_block(fd, offset, count); \
        pthread_mutex_lock(&lock); \
        ssize_t done = real_pwrite(fd, bytes, count, offset); \
        if (done > 0 && image) mark_dirty(tracked(fd), offset, done); \
        pthread_mutex_unlock(&lock); \
        return done; \
    }
PWRITE(pwrite)
PWRITE(pwrite64)

ssize_t write(int fd, const void *bytes, size_t count) {
    if (!tracked(fd)) return real_write(fd, bytes, count);
    if (should_fail(tracked(fd), "write") || is_full(fd, lseek(fd, 0, SEEK_CUR) + count)) return -1;
    replace_bad_block(fd, lseek(fd, 0, SEEK_CUR), count);
    pthread_mutex_lock(&lock);
    ssize_t done = real_write(fd, bytes, count);
    off_t end = lseek(fd, 0, SEEK_CUR);
    if (done > 0 && end >= done && image) mark_dirty(tracked(fd), end - done, done);
    pthread_mutex_unlock(&lock);
    return done;
}

static int on_sync(int fd) {
    char text[PATH_MAX];
    while (tracked(fd) && read_fault("stall", text, sizeof text)) usleep(STALL_POLL_US);
    if (should_fail(tracked(fd), "sync")) return -1;
    /* The node's startup check of the sync_file_range override relies on the error for a pipe. */
    struct stat status;
    int is_pipe = !fstat(fd, &status) && S_ISFIFO(status.st_mode);
    if (!image || is_pipe) return real_fdatasync(fd);
    if (tracked(fd)) usleep(SYNC_US);
    pthread_mutex_lock(&lock);
    if (tracked(fd)) sync_file(fd, tracked(fd));
    pthread_mutex_unlock(&lock);
    return 0;
}

int fsync(int fd) { return on_sync(fd); }
int fdatasync(int fd) { return on_sync(fd); }

static void on_truncate(struct file *file, off_t size) {
    if (file->min_size < 0 || size < file->min_size) file->min_size = size;
    mark_dirty(file, size / PAGE * PAGE, PAGE);
}

#define FTRUNCATE(symbol) \
    int symbol(int fd, off_t size) { \
        if (!tracked(fd)) return real_ftruncate(fd, size); \
        if (should_fail(tracked(fd), "write")) return -1; \
        pthread_mutex_lock(&lock); \
        struct stat before; \
        int known = image && !fstat(fd, &before); \
        int result = real_ftruncate(fd, size); \
        if (!result && known && size < before.st_size) on_truncate(tracked(fd), size); \
        pthread_mutex_unlock(&lock); \
        return result; \
    }
FTRUNCATE(ftruncate)
FTRUNCATE(ftruncate64)

int mkdir(const char *path, mode_t mode) {
    const char *name = image ? relative_name(path) : NULL;
    if (name) {
        char copy[PATH_MAX];
        image_path(copy, name);
        make_parents(copy);
        if (real_mkdir(copy, mode) && errno != EEXIST) die("power_loss: mkdir");
    }
    return real_mkdir(path, mode);
}

/* Renames the tracked files at or under from. A file that was named to is replaced. */
static void rename_tracked(const char *from, const char *to) {
    struct file *replaced = find(to);
    if (replaced) replaced->name[0] = 0;
    size_t length = strlen(from);
    for (struct file *file = files; file; file = file->next) {
        char name[PATH_MAX];
        if (strncmp(file->name, from, length)) continue;
        if (file->name[length] && file->name[length] != '/') continue;
        if (snprintf(name, sizeof name, "%s%s", to, file->name + length) >= PATH_MAX) abort();
        strcpy(file->name, name);
    }
}

int rename(const char *from, const char *to) {
    pthread_mutex_lock(&lock);
    const char *old_name = relative_name(from), *new_name = relative_name(to);
    int result = real_rename(from, to);
    if (!result && old_name && new_name) {
        rename_tracked(old_name, new_name);
        if (image) {
            char old_image[PATH_MAX], new_image[PATH_MAX];
            image_path(old_image, old_name);
            image_path(new_image, new_name);
            if (real_rename(old_image, new_image) && errno != ENOENT) die("power_loss: rename");
        }
    }
    pthread_mutex_unlock(&lock);
    return result;
}

int unlink(const char *path) {
    pthread_mutex_lock(&lock);
    const char *name = relative_name(path);
    int result = real_unlink(path);
    if (!result && name) {
        struct file *removed = find(name);
        if (removed) removed->name[0] = 0;
        if (image) {
            char copy[PATH_MAX];
            image_path(copy, name);
            real_unlink(copy);
        }
    }
    pthread_mutex_unlock(&lock);
    return result;
}

/* Recursive removal of a directory uses this call, with names relative to an open directory. */
int unlinkat(int fd, const char *entry, int flags) {
    char link[64], parent[PATH_MAX] = "", path[2 * PATH_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    int has_parent = entry[0] != '/' && readlink(link, parent, sizeof parent - 1) > 0;
    snprintf(path, sizeof path, "%s%s%s", parent, has_parent ? "/" : "", entry);
    const char *name = relative_name(path);
    if (name && !(flags & AT_REMOVEDIR)) return unlink(path);
    if (name && image) {
        char copy[PATH_MAX];
        image_path(copy, name);
        rmdir(copy);
    }
    REAL(unlinkat, fd, entry, flags);
}
