/* Gives any program the delays of a network and of a disk, without root. `delays.py` builds and runs it.
 *
 *   delay link MICROSECONDS PORT     relays the listening socket on standard input to PORT of 127.0.0.1, and delays each
 *                                    direction by this time. It limits no bandwidth, and loses nothing.
 *   delay sync MICROSECONDS COMMAND  executes COMMAND, whose every fsync and fdatasync then begins this much later.
 *
 * Syncs are held by seccomp (Linux 5.19), because a preloaded library would not reach a Go program such as etcd. */
#define _GNU_SOURCE
#include <err.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <signal.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define NS_PER_SECOND 1000000000LL

/* The queue of what is delayed: chunks of a stream, or responses that let a sync go on. */
static struct held { struct held *next; long long due_ns; size_t size; char data[]; } *first, *last;
static long long delay_ns;

static long long now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * NS_PER_SECOND + now.tv_nsec;
}

static void hold(const void *data, size_t size) {
    struct held *item = malloc(sizeof *item + size);
    if (!item) err(1, "malloc");
    *item = (struct held){.due_ns = now_ns() + delay_ns, .size = size};
    memcpy(item->data, data, size);
    if (first) last->next = item; else first = item;
    last = item;
}

/* Passes each item to `release` when it is due, until one of `inputs` is ready. */
static void release_until_input(struct pollfd *inputs, int count, void (*release)(int, struct held *), int output) {
    for (;;) {
        long long left_ns = 0;
        while (first && (left_ns = first->due_ns - now_ns()) <= 0) {
            struct held *item = first;
            first = item->next;
            release(output, item);
            free(item);
        }
        struct timespec left = {left_ns / NS_PER_SECOND, left_ns % NS_PER_SECOND};
        if (ppoll(inputs, count, first ? &left : NULL, NULL) > 0) return;
    }
}

/* An empty chunk is the end of the stream. */
static void send_chunk(int sink, struct held *chunk) {
    if (chunk->size && send(sink, chunk->data, chunk->size, MSG_NOSIGNAL) == (ssize_t)chunk->size) return;
    shutdown(sink, SHUT_RDWR);
    exit(0);
}

static void relay(int source, int sink) {
    static char buffer[1 << 16];
    struct pollfd input = {source, POLLIN, 0};
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    setsockopt(sink, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    for (;;) {
        release_until_input(&input, 1, send_chunk, sink);
        ssize_t size = read(source, buffer, sizeof buffer);
        hold(buffer, size > 0 ? size : 0);
        if (size <= 0) input.fd = -1;
    }
}

static void delay_link(int port) {
    struct sockaddr_in target = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    signal(SIGCHLD, SIG_IGN);
    prctl(PR_SET_TIMERSLACK, 1);
    for (int near; (near = accept(STDIN_FILENO, NULL, NULL)) >= 0; close(near)) {
        int far = socket(AF_INET, SOCK_STREAM, 0);
        if (!connect(far, (struct sockaddr *)&target, sizeof target)) {
            if (!fork()) relay(near, far);
            if (!fork()) relay(far, near);
        }
        close(far);
    }
    err(1, "accept");
}

static void resume_sync(int listener, struct held *response) { ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, response->data); }

static void hold_syncs(int listener, int process) {
    struct pollfd inputs[] = {{listener, POLLIN, 0}, {process, POLLIN, 0}};
    prctl(PR_SET_TIMERSLACK, 1);
    for (;;) {
        struct seccomp_notif call = {0};
        release_until_input(inputs, 2, resume_sync, listener);
        if (inputs[1].revents) return;
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call)) continue;
        struct seccomp_notif_resp response = {.id = call.id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        hold(&response, sizeof response);
    }
}

static void delay_syncs(char **command) {
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    /* Without the second flag, each signal of Go's scheduler would begin the delay again. */
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    int listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program);
    int process = syscall(SYS_pidfd_open, getpid(), 0);
    if (listener < 0 || process < 0) err(1, "syncs cannot be delayed");
    /* The process that holds the syncs is no child of the command, so that its CPU time is not charged to that. */
    if (!fork()) {
        if (!fork()) hold_syncs(listener, process);
        exit(0);
    }
    wait(NULL);
    execvp(command[0], command);
    err(1, "%s", command[0]);
}

int main(int count, char **arguments) {
    if (count < 4) errx(2, "usage: delay link MICROSECONDS PORT | delay sync MICROSECONDS COMMAND...");
    delay_ns = 1000 * atoll(arguments[2]);
    if (!strcmp(arguments[1], "link")) delay_link(atoi(arguments[3])); else delay_syncs(arguments + 3);
}
