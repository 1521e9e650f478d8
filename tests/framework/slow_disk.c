/* Shows an image as a file whose reads and flushes are slow, but overlap, like those of a cloud disk.
 * Under a loop device with direct I/O it also delays page faults, which no preloaded library can.
 *
 *   cc -O2 -pthread -o slow_disk slow_disk.c
 *   ./slow_disk IMAGE FILE CONTROL      as root; mounts over FILE, and serves in the background until that is unmounted
 *
 * CONTROL is a file with the 64-bit numbers of `SlowDisk` in resources.py.
 * A flush only waits: the image is not made durable. */
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { QUEUE_DEPTH = 32, REQUEST_BYTES = 1 << 20, BUFFER_BYTES = REQUEST_BYTES + 4096 };
static struct { _Atomic uint64_t read_us, flush_us, reads_hang, hanging_reads, reads, read_bytes, written_bytes, flushes; } *control;
static int device, image;
static pid_t owner;

static void reply(uint64_t request, int error, void *data, size_t size) {
    struct fuse_out_header header = {sizeof header + (error ? 0 : size), -error, request};
    struct iovec parts[] = {{&header, sizeof header}, {data, size}};
    if (writev(device, parts, error ? 1 : 2) < 0 && errno != ENOENT) warn("reply");
}

static int64_t now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

/* A process whose read hangs may not be killable, so reads go on once the owner has ended. */
static void hang(void) {
    control->hanging_reads++;
    while (control->reads_hang && !kill(owner, 0)) usleep(10000);
    control->hanging_reads--;
}

static void *serve(void *unused) {
    struct fuse_in_header *in = malloc(BUFFER_BYTES);
    void *body = in + 1;
    for (;;) {
        if (read(device, in, BUFFER_BYTES) < 0) {
            if (errno == EINTR || errno == ENOENT) continue;
            exit(0);
        }
        if (in->opcode == FUSE_INIT) {
            struct fuse_init_out out = {.major = 7, .minor = 31, .flags = FUSE_ASYNC_DIO | FUSE_BIG_WRITES | FUSE_MAX_PAGES,
                .max_background = 256, .congestion_threshold = 256, .max_write = REQUEST_BYTES, .max_pages = 256};
            reply(in->unique, 0, &out, sizeof out);
        } else if (in->opcode == FUSE_GETATTR) {
            struct fuse_attr_out out = {.attr_valid = 86400,
                .attr = {.ino = 1, .size = lseek(image, 0, SEEK_END), .mode = S_IFREG | 0600, .nlink = 1}};
            reply(in->unique, 0, &out, sizeof out);
        } else if (in->opcode == FUSE_OPEN) {
            reply(in->unique, 0, &(struct fuse_open_out){0}, sizeof(struct fuse_open_out));
        } else if (in->opcode == FUSE_READ) {
            struct fuse_read_in asked = *(struct fuse_read_in *)body;
            if (control->reads_hang) hang();
            /* The time that the real disk takes is a part of the delay. */
            int64_t due_us = now_us() + control->read_us;
            ssize_t size = pread(image, body, asked.size, asked.offset);
            int64_t left_us = due_us - now_us();
            if (left_us > 0) usleep(left_us);
            control->reads++, control->read_bytes += asked.size;
            reply(in->unique, size < 0 ? errno : 0, body, size);
        } else if (in->opcode == FUSE_WRITE) {
            struct fuse_write_in *asked = body;
            ssize_t size = pwrite(image, asked + 1, asked->size, asked->offset);
            control->written_bytes += asked->size;
            reply(in->unique, size < 0 ? errno : 0, &(struct fuse_write_out){size}, sizeof(struct fuse_write_out));
        } else if (in->opcode == FUSE_FSYNC) {
            if (control->flush_us) usleep(control->flush_us);
            control->flushes++;
            reply(in->unique, 0, 0, 0);
        } else if (in->opcode != FUSE_FORGET && in->opcode != FUSE_BATCH_FORGET && in->opcode != FUSE_INTERRUPT) {
            reply(in->unique, ENOSYS, 0, 0);
        }
    }
}

int main(int count, char **arguments) {
    if (count != 4) errx(2, "usage: slow_disk IMAGE FILE CONTROL");
    image = open(arguments[1], O_RDWR), device = open("/dev/fuse", O_RDWR);
    control = mmap(0, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, open(arguments[3], O_RDWR), 0);
    if (image < 0 || device < 0 || control == MAP_FAILED) err(1, "open");
    posix_fadvise(image, 0, 0, POSIX_FADV_RANDOM);
    char options[100];
    snprintf(options, sizeof options, "fd=%d,rootmode=100600,user_id=0,group_id=0,allow_other", device);
    if (mount("slow_disk", arguments[2], "fuse", MS_NOSUID | MS_NODEV, options)) err(1, "mount");
    owner = getppid();
    if (daemon(0, 0)) err(1, "daemon");
    for (int started = 1; started < QUEUE_DEPTH; started++) pthread_create(&(pthread_t){0}, 0, serve, 0);
    serve(0);
}
