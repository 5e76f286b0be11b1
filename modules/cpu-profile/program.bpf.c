/* SPDX-License-Identifier: GPL-2.0 */
#include "trivet.h"

/* The row layout. It must match the columns in module.yaml. */
struct event {
	u64 when;
	u32 pid;
	char command[16];
	u64 user[96];
	u64 kernel[32];
};

TRIVET_EVENTS(events, 1 << 20);

/* on_sample runs periodically on each CPU, in the context of the interrupted task. */
PROGRAM(on_sample)
{
	u32 pid = bpf_get_current_pid_tgid() >> 32;
	struct event *e;

	if (!pid) /* idle task */
		return 0;
	e = trivet_begin(&events, sizeof(*e));
	if (!e)
		return 0;
	e->when = bpf_ktime_get_ns();
	e->pid = pid;
	bpf_get_current_comm(e->command, sizeof(e->command));
	/* bpf_get_stack zeroes the unused part of the buffer. */
	bpf_get_stack(ctx, e->user, sizeof(e->user), BPF_F_USER_STACK);
	bpf_get_stack(ctx, e->kernel, sizeof(e->kernel), 0);
	trivet_end(&events, e);
	return 0;
}
