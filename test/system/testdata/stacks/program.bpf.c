/* SPDX-License-Identifier: GPL-2.0 */
/* Samples the stacks of the running task on every CPU. */
#include "trivet/task.h"

const volatile u32 pid = 0;

struct event {
	trivet_time time;
	trivet_cgroup cgroup;
	trivet_pid pid;
	u32 tid;
	char command[TASK_COMM_LEN];
	u64 user_stack[127]; /* the default of kernel.perf_event_max_stack */
	u64 kernel_stack[64];
};

TRIVET_EVENTS(events, 1 << 23);
TRIVET_ROW(struct event);

SEC("perf_event")
int on_sample(void *ctx)
{
	u32 task_pid = current_pid(); /* 0 for the idle task */
	struct event *e;

	if (!task_pid || (pid && pid != task_pid))
		return 0;
	e = trivet_begin(&events, sizeof(*e));
	if (!e)
		return 0;
	e->time = bpf_ktime_get_ns();
	e->cgroup = bpf_get_current_cgroup_id();
	e->pid = task_pid;
	e->tid = bpf_get_current_pid_tgid();
	read_current_command(e->command);
	/* bpf_get_stack zeroes the unused part of the buffer. */
	bpf_get_stack(ctx, e->user_stack, sizeof(e->user_stack), BPF_F_USER_STACK);
	bpf_get_stack(ctx, e->kernel_stack, sizeof(e->kernel_stack), 0);
	trivet_end(&events, e);
	return 0;
}

char LICENSE[] SEC("license") = "GPL";
