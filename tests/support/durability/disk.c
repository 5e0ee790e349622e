/* A simulated disk, which LD_PRELOAD puts under a broker. See disk.py.
 *
 * DISK_STORE is the broker's directory. A sync of a file there copies what was written since the
 * last one to the directory DISK_STATE, which thus has what a power cut is sure to leave. The files
 * `full`, `broken` and `lazy` in DISK_STATE switch faults on.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { FILES_MAX = 16 };

/* The range that may differ from the synced copy. An earlier process may have written anywhere. */
static struct file {
    char name[NAME_MAX + 1];
    off_t low, high;
} files[FILES_MAX];
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

static int is_on(const char *fault) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", getenv("DISK_STATE"), fault);
    return access(path, F_OK) == 0;
}

/* Return the entry of a file in the store, or NULL for any other descriptor. */
static struct file *file_of(int fd) {
    char link[32], path[PATH_MAX] = "";
    const char *store = getenv("DISK_STORE");
    size_t length = strlen(store);
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) < 0) return NULL;
    if (strncmp(path, store, length) || path[length] != '/') return NULL;
    for (struct file *file = files; file < files + FILES_MAX; file++) {
        if (!*file->name) {
            strncpy(file->name, path + length + 1, NAME_MAX);
            file->high = LONG_MAX;
        }
        if (!strcmp(file->name, path + length + 1)) return file;
    }
    abort();
}

ssize_t pwrite64(int fd, const void *data, size_t count, off64_t offset) {
    struct stat about;
    off_t end = offset + count;
    pthread_mutex_lock(&lock);
    struct file *file = file_of(fd);
    if (file && offset < file->low) file->low = offset;
    if (file && end > file->high) file->high = end;
    pthread_mutex_unlock(&lock);
    if (file && is_on("full") && !fstat(fd, &about) && end > about.st_size) {
        errno = ENOSPC;
        return -1;
    }
    return syscall(SYS_pwrite64, fd, data, count, offset);
}

ssize_t pwrite(int fd, const void *data, size_t count, off_t offset) {
    return pwrite64(fd, data, count, offset);
}

static void copy_written(int fd, struct file *file) {
    static char buffer[1 << 16];
    char path[PATH_MAX];
    struct stat about;
    snprintf(path, sizeof path, "%s/synced/%s", getenv("DISK_STATE"), file->name);
    int copy = open(path, O_WRONLY | O_CREAT, 0600);
    if (copy < 0 || fstat(fd, &about)) abort();
    for (off_t at = file->low; at < file->high && at < about.st_size; at += sizeof buffer) {
        ssize_t count = pread(fd, buffer, sizeof buffer, at);
        if (count < 0 || syscall(SYS_pwrite64, copy, buffer, count, at) != count) abort();
    }
    if (ftruncate(copy, about.st_size) || close(copy)) abort();
    file->low = LONG_MAX;
    file->high = 0;
}

int fsync(int fd) {
    pthread_mutex_lock(&lock);
    struct file *file = file_of(fd);
    int is_broken = file && is_on("broken");
    if (file && !is_broken && !is_on("lazy")) {
        usleep(1000); /* A real sync takes time, in which a cut finds unsynced data. */
        copy_written(fd, file);
    }
    pthread_mutex_unlock(&lock);
    if (is_broken) errno = EIO;
    return -is_broken;
}

int fdatasync(int fd) { return fsync(fd); }
