// Runs a frame through a BPF program as if a network card had computed its checksum (BPF_F_TEST_SKB_CHECKSUM_COMPLETE, Linux 6.11). The
// kernel then verifies that the checksum still matches the changed packet.
//
// Usage: run_summed PROGRAM_ID LINK_INDEX, with the frame's bytes in hexadecimal on standard input.

#include <errno.h>
#include <linux/bpf.h>
#include <linux/pkt_cls.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { CHECKSUM_COMPLETE = 1 << 2 };

int main(int count, char **arguments)
{
	static union bpf_attr lookup, run;
	unsigned char frame[2000];
	unsigned size = 0;
	if (count != 3)
		return 2;
	while (size < sizeof(frame) && scanf("%hhx", &frame[size]) == 1)
		size++;
	struct __sk_buff context = { .ifindex = atoi(arguments[2]) };
	lookup.prog_id = atoi(arguments[1]);
	run.test.prog_fd = syscall(SYS_bpf, BPF_PROG_GET_FD_BY_ID, &lookup, sizeof(lookup));
	run.test.data_in = (unsigned long)frame;
	run.test.data_size_in = size;
	run.test.ctx_in = (unsigned long)&context;
	run.test.ctx_size_in = sizeof(context);
	run.test.flags = CHECKSUM_COMPLETE;
	if (syscall(SYS_bpf, BPF_PROG_TEST_RUN, &run, sizeof(run)))
		fputs(errno == EINVAL ? "unsupported" : strerror(errno), stdout);
	else
		fputs(run.test.retval == TC_ACT_REDIRECT ? "redirected" : "not cached", stdout);
	return 0;
}
