/* SPDX-License-Identifier: GPL-2.0 */
/* Measures how long runnable threads wait for a CPU, after a wakeup or a preemption. */
#include "trivet/histogram.h"
#include "trivet/task.h"

/* From include/linux/sched.h. */
#define TASK_RUNNING 0
#define TASK_DEAD 0x80

const volatile u32 pid = 0;
const volatile bool per_process = true;

struct key {
	trivet_cgroup cgroup;
	trivet_pid pid;
	char command[TASK_COMM_LEN];
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 16384);
	__type(key, struct key);
	__type(value, struct histogram);
} latencies SEC(".maps");

/* The time at which each thread began to wait, or 0. An entry lasts as long as its thread,
 * so that the common case takes no lock. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 65536);
	__type(key, u32);
	__type(value, u64);
} waiting SEC(".maps");

static __always_inline bool is_selected(struct task_struct *task)
{
	u32 task_pid = task->tgid; /* 0 for the idle task */

	return task_pid && (!pid || pid == task_pid);
}

static __always_inline void set_waiting(struct task_struct *task, u64 since)
{
	u32 tid = task->pid;
	u64 *entry;

	if (!is_selected(task) || (since && trivet_skips(task->cgroups->dfl_cgrp->kn->id, task->tgid)))
		return;
	entry = bpf_map_lookup_elem(&waiting, &tid);
	if (entry)
		*entry = since;
	else if (since && bpf_map_update_elem(&waiting, &tid, &since, BPF_ANY))
		trivet_lost();
}

static __always_inline void end_wait(struct task_struct *task, u64 now)
{
	u32 tid = task->pid;
	u64 *since = is_selected(task) ? bpf_map_lookup_elem(&waiting, &tid) : NULL;
	struct key key;

	if (!since || !*since)
		return;
	__builtin_memset(&key, 0, sizeof(key)); /* padding is part of a key */
	key.cgroup = task->cgroups->dfl_cgrp->kn->id;
	if (per_process) {
		key.pid = task->tgid;
		read_command(key.command, task);
	}
	histogram_add(&latencies, &key, now > *since ? now - *since : 0);
	*since = 0;
}

SEC("tp_btf/sched_wakeup")
int BPF_PROG(on_wakeup, struct task_struct *task)
{
	set_waiting(task, bpf_ktime_get_ns());
	return 0;
}

SEC("tp_btf/sched_wakeup_new")
int BPF_PROG(on_new_task, struct task_struct *task)
{
	set_waiting(task, bpf_ktime_get_ns());
	return 0;
}

SEC("tp_btf/sched_switch")
int BPF_PROG(on_switch, bool preempted, struct task_struct *previous, struct task_struct *next)
{
	u32 state = previous->__state, tid = previous->pid;
	u64 now = bpf_ktime_get_ns();

	if (state == TASK_DEAD)
		bpf_map_delete_elem(&waiting, &tid);
	else
		set_waiting(previous, preempted || state == TASK_RUNNING ? now : 0);
	end_wait(next, now);
	return 0;
}

char LICENSE[] SEC("license") = "GPL";
