/* Stops some threads of another process for at most SECONDS. They continue when this process exits, however it does. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ptrace.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

/* A thread that waits for work holds no lock, so stopping it does not block the threads that keep running. */
static int is_idle(pid_t thread) {
    char path[64];
    long call = -1;
    snprintf(path, sizeof path, "/proc/%d/syscall", thread);
    FILE *file = fopen(path, "r");
    if (!file) return 1;
    if (fscanf(file, "%ld", &call) != 1) call = -1;
    fclose(file);
#ifdef SYS_epoll_wait
    if (call == SYS_epoll_wait) return 1;
#endif
    return call == SYS_futex || call == SYS_epoll_pwait || call == SYS_restart_syscall;
}

static int stop(pid_t thread) {
    if (ptrace(PTRACE_SEIZE, thread, 0, 0) != 0) return errno == ESRCH ? 0 : -1;
    for (int attempt = 0;; attempt++) {
        int status;
        if (ptrace(PTRACE_INTERRUPT, thread, 0, 0) != 0 || waitpid(thread, &status, __WALL) < 0) return errno == ESRCH ? 0 : -1;
        if (!WIFSTOPPED(status) || is_idle(thread) || attempt == 1000) return 0;
        long signal = status >> 16 ? 0 : WSTOPSIG(status);
        ptrace(PTRACE_CONT, thread, 0, signal);
        usleep(2000);
    }
}

int main(int argc, char **argv) {
    if (argc < 3) { puts("usage: stop-threads SECONDS THREAD..."); return 2; }
    alarm(atoi(argv[1]));
    for (int i = 2; i < argc; i++)
        if (stop(atoi(argv[i])) != 0) { printf("ptrace: %s\n", strerror(errno)); return 1; }
    puts("stopped");
    fflush(stdout);
    /* If the process exits, its parent learns that only after its traced threads have been reaped. */
    while (waitpid(-1, NULL, __WALL) > 0) {}
    return 0;
}
