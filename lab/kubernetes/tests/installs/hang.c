// Stops the main thread of a process, which is the agent's event loop, until the process ends. Its other threads keep running.
#include <stdio.h>
#include <stdlib.h>
#include <sys/ptrace.h>
#include <sys/wait.h>

int main(int argc, char **argv) {
    pid_t pid = argc == 2 ? atoi(argv[1]) : 0;
    if (ptrace(PTRACE_SEIZE, pid, NULL, NULL) != 0 || ptrace(PTRACE_INTERRUPT, pid, NULL, NULL) != 0) {
        perror("ptrace");
        return 1;
    }
    int status;
    while (waitpid(pid, &status, __WALL) == pid && WIFSTOPPED(status)) {
    }
    return 0;
}
