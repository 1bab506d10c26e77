// Counts the allocations of a process that uses the malloc of glibc. Load it with LD_PRELOAD.
//
// The counts are kept in the file that COUNT_ALLOCATIONS_FILE names, so that the benchmark can read
// them while the process runs. The file holds two 64-bit integers: calls and requested bytes.

#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>

// Calling these instead of dlsym avoids recursion, because dlsym allocates.
extern void *__libc_malloc(size_t bytes);
extern void *__libc_calloc(size_t items, size_t bytes);
extern void *__libc_realloc(void *old, size_t bytes);
extern void *__libc_memalign(size_t alignment, size_t bytes);

static uint64_t *counts;

__attribute__((constructor)) static void map_counts(void) {
    int file = open(getenv("COUNT_ALLOCATIONS_FILE"), O_RDWR | O_CLOEXEC);
    void *mapped = mmap(NULL, 2 * sizeof *counts, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) abort();
    counts = mapped;
}

static void count(size_t bytes) {
    if (!counts) return;
    __atomic_fetch_add(&counts[0], 1, __ATOMIC_RELAXED);
    __atomic_fetch_add(&counts[1], bytes, __ATOMIC_RELAXED);
}

void *malloc(size_t bytes) {
    count(bytes);
    return __libc_malloc(bytes);
}

void *calloc(size_t items, size_t bytes) {
    count(items * bytes);
    return __libc_calloc(items, bytes);
}

void *realloc(void *old, size_t bytes) {
    count(bytes);
    return __libc_realloc(old, bytes);
}

int posix_memalign(void **result, size_t alignment, size_t bytes) {
    count(bytes);
    *result = __libc_memalign(alignment, bytes);
    return *result ? 0 : ENOMEM;
}
