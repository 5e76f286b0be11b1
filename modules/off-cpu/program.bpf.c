/* SPDX-License-Identifier: GPL-2.0 */
/* Reports each long time that a thread was off the CPU, when it ends. */
#include "trivet/task.h"

/* From include/linux/sched.h. */
#define TASK_INTERRUPTIBLE 0x1
#define TASK_UNINTERRUPTIBLE 0x2
#define TASK_DEAD 0x80

const volatile u32 pid = 0;
const volatile u32 min_duration_ms = 50;
const volatile bool uninterruptible_only = false;

enum state { runnable, sleeping, uninterruptible, stopped };

struct event {
	trivet_time time;
	trivet_cgroup cgroup;
	trivet_pid pid;
	u32 tid;
	char command[TASK_COMM_LEN];
	enum state state;
	trivet_duration duration;
	u64 kernel_stack[32];
};

TRIVET_EVENTS(events, 1 << 22);
TRIVET_ROW(struct event);

struct wait {
	u64 start; /* 0 while the thread runs */
	enum state state;
};

/* An entry lasts as long as its thread, so that the common case takes no lock. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 65536);
	__type(key, u32);
	__type(value, struct wait);
} waits SEC(".maps");

static __always_inline bool is_selected(struct task_struct *task)
{
	return !(task->flags & PF_KTHREAD) && (!pid || pid == task->tgid);
}

static __always_inline void start_wait(struct task_struct *task, bool preempted, u64 now)
{
	u32 tid = task->pid, state = preempted ? 0 : task->__state;
	struct wait wait = {}, *entry;

	if (state == TASK_DEAD) {
		bpf_map_delete_elem(&waits, &tid);
		return;
	}
	if (trivet_skips(task->cgroups->dfl_cgrp->kn->id, task->tgid))
		return;
	wait.start = now;
	if (state & TASK_UNINTERRUPTIBLE)
		wait.state = uninterruptible;
	else if (state)
		wait.state = state & TASK_INTERRUPTIBLE ? sleeping : stopped;
	entry = bpf_map_lookup_elem(&waits, &tid);
	if (entry)
		*entry = wait;
	else if (bpf_map_update_elem(&waits, &tid, &wait, BPF_ANY))
		trivet_lost();
}

static __always_inline void end_wait(struct task_struct *task, u64 now)
{
	u32 tid = task->pid;
	struct wait *wait = bpf_map_lookup_elem(&waits, &tid);
	struct event *e;
	s64 duration;

	if (!wait || !wait->start)
		return;
	duration = now - wait->start;
	wait->start = 0;
	if (duration < min_duration_ms * 1000000LL || (uninterruptible_only && wait->state != uninterruptible))
		return;
	e = trivet_begin(&events, sizeof(*e));
	if (!e)
		return;
	e->time = now;
	e->cgroup = task_cgroup(task);
	e->pid = task->tgid;
	e->tid = tid;
	read_command(e->command, task);
	e->state = wait->state;
	e->duration = duration;
	/* The thread has not resumed yet, so short waits cost no stack trace. */
	bpf_get_task_stack(task, e->kernel_stack, sizeof(e->kernel_stack), 0);
	trivet_end(&events, e);
}

SEC("tp_btf/sched_switch")
int BPF_PROG(on_switch, bool preempted, struct task_struct *previous, struct task_struct *next)
{
	u64 now = bpf_ktime_get_ns();

	if (is_selected(previous))
		start_wait(previous, preempted, now);
	if (is_selected(next))
		end_wait(next, now);
	return 0;
}

char LICENSE[] SEC("license") = "GPL";
