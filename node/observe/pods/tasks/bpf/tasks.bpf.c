/* SPDX-License-Identifier: GPL-2.0 */
/*
 * Reports the start, cgroup moves and end of every task. The names of cgroups
 * are copied at once, because a short container's cgroup is gone before a
 * process could look for it.
 */
#include "kernel.h"

#define MAX_CGROUPS 4096
#define MAX_DEPTH 32
/* About 30,000 events. */
#define RING_BYTES (2 << 20)
/* Each hierarchy numbers its cgroups from 1. */
#define LEGACY_BIT (1ULL << 63)

/* Must match Kind and Event in tracker.go. */
enum kind { STARTED, PLACED, ENDED };

struct event {
	__u64 time, start, process_start;
	__u64 unified, legacy;
	__u32 tid, pid, parent, local_tid;
	__u64 kind;
};

/* Must match cgroupValue in tracker.go. */
struct cgroup_value {
	__u64 parent;
	__u64 owner;
	char name[NAME_MAX + 1];
};

/* Set by the loader: the inode of its PID namespace. */
const volatile __u32 local_pid_ns = 0;

__u64 lost_events = 0;

struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, RING_BYTES);
} trivet_tasks SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, MAX_CGROUPS);
	__type(key, __u64);
	__type(value, struct cgroup_value);
} trivet_cgroups SEC(".maps");

static __always_inline __u32 find_local_tid(struct task_struct *task)
{
	struct pid *pid = READ(task->thread_pid);
	struct upid *numbers = (struct upid *)&pid->numbers;
	__u32 level = READ(pid->level);

#pragma nounroll
	for (__u32 i = 0; i <= MAX_PID_NS_LEVEL && i <= level; i++) {
		struct upid number;

		bpf_probe_read_kernel(&number, sizeof(number), numbers + i);
		if (READ(number.ns->ns.inum) == local_pid_ns)
			return number.nr;
	}
	return 0;
}

/* Returns the cgroup of the pids controller if it is in a v1 hierarchy. */
static __always_inline struct cgroup *find_legacy_cgroup(struct css_set *set)
{
	struct cgroup_subsys_state **states = (struct cgroup_subsys_state **)&set->subsys, *state;
	struct cgroup_root *root;
	struct cgroup *cgroup;

	if (!ENUM_EXISTS(enum cgroup_subsys_id, pids_cgrp_id))
		return NULL;
	bpf_probe_read_kernel(&state, sizeof(state), states + ENUM_VALUE(enum cgroup_subsys_id, pids_cgrp_id));
	cgroup = READ(state->cgroup);
	root = READ(cgroup->root);
	return READ(root->hierarchy_id) ? cgroup : NULL;
}

static __always_inline __u64 read_id(struct cgroup *cgroup, __u64 bit)
{
	struct kernfs_node *node;

	if (!cgroup)
		return 0;
	node = READ(cgroup->kn);
	return READ(node->id) | bit;
}

/* Stores a cgroup and its ancestors, and returns its ID. */
static __attribute__((noinline)) __u64 record_cgroup(struct cgroup *cgroup, __u64 bit)
{
	__u64 first = read_id(cgroup, bit), id = first;
	struct cgroup_value v = {};

#pragma nounroll
	for (int i = 0; i < MAX_DEPTH && cgroup; i++) {
		/* self is the first member of a cgroup. */
		struct cgroup *parent = (struct cgroup *)READ(cgroup->self.parent);

		v.parent = read_id(parent, bit);
		if (!bpf_map_lookup_elem(&trivet_cgroups, &id)) {
			struct kernfs_node *node = READ(cgroup->kn);
			struct kernfs_iattrs *attributes = READ(node->iattr);

			v.owner = READ(attributes->ia_uid.val);
			bpf_probe_read_kernel_str(v.name, sizeof(v.name), READ(node->name));
			bpf_map_update_elem(&trivet_cgroups, &id, &v, BPF_ANY);
		}
		cgroup = parent;
		id = v.parent;
	}
	return first;
}

static __always_inline void describe_task(struct event *e, struct task_struct *task)
{
	struct task_struct *leader, *parent;
	struct css_set *set;

	e->time = bpf_ktime_get_ns();
	e->start = READ(task->start_time);
	e->tid = READ(task->pid);
	if (e->kind == ENDED)
		return;
	leader = READ(task->group_leader);
	parent = READ(task->real_parent);
	e->process_start = READ(leader->start_time);
	e->pid = READ(task->tgid);
	e->parent = READ(parent->tgid);
	e->local_tid = find_local_tid(task);
	if (!e->local_tid)
		return;
	set = READ(task->cgroups);
	e->unified = record_cgroup(READ(set->dfl_cgrp), 0);
	e->legacy = record_cgroup(find_legacy_cgroup(set), LEGACY_BIT);
}

static __always_inline int report_task(enum kind kind, struct task_struct *task)
{
	struct event e = {.kind = kind};

	describe_task(&e, task);
	if (bpf_ringbuf_output(&trivet_tasks, &e, sizeof(e), BPF_RB_NO_WAKEUP))
		__sync_fetch_and_add(&lost_events, 1);
	return 0;
}

SEC("raw_tp/task_newtask")
int trivet_started(void **args)
{
	return report_task(STARTED, args[0]);
}

SEC("raw_tp/cgroup_attach_task")
int trivet_moved(void **args)
{
	return report_task(PLACED, args[2]);
}

/* sched_process_exit is too early: the ID stays in use until the task is reaped. */
SEC("raw_tp/sched_process_free")
int trivet_ended(void **args)
{
	return report_task(ENDED, args[0]);
}

SEC("iter/task")
int trivet_list(struct bpf_iter__task *ctx)
{
	struct task_struct *task = ctx->task;
	struct event e = {.kind = PLACED};

	if (!task)
		return 0;
	describe_task(&e, task);
	bpf_seq_write(ctx->meta->seq, &e, sizeof(e));
	return 0;
}

char _license[] SEC("license") = "GPL";
