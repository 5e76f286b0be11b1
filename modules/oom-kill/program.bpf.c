/* SPDX-License-Identifier: GPL-2.0 */
/*
 * Reports the processes that the OOM killer kills, for a cgroup or for the whole machine.
 *
 * The mark_victim tracepoint is not enough: before Linux 6.9 it has only a thread ID, and
 * it also fires for tasks that are exiting anyway. The killer sends SIGKILL and then marks
 * its victim without leaving the CPU, so the programs pair these two events.
 */
#include "trivet/task.h"

#define MAX_LEVELS 16
#define SIGKILL 9
#define SEND_SIG_PRIV 1 /* the siginfo pointer of a signal from the kernel */

/* From include/linux/mm_types_task.h. */
enum { MM_FILEPAGES, MM_ANONPAGES, MM_SWAPENTS, MM_SHMEMPAGES, NR_MM_COUNTERS };

/* The loader supplies the values of these enums and the size of the union. */
enum cgroup_subsys_id { memory_cgrp_id };
enum page_size_enum { __PAGE_SIZE };
union swap_header {
	char page;
};

struct mm_struct {
	struct percpu_counter {
		s64 count;
	} rss_stat[NR_MM_COUNTERS];
} KERNEL;

struct mm_struct___before_6_2 {
	struct {
		struct {
			s64 counter;
		} count[NR_MM_COUNTERS];
	} rss_stat;
} KERNEL;

/* The values are in pages. */
struct page_counter {
	struct {
		s64 counter;
	} usage;
	unsigned long max;
	struct page_counter *parent;
} KERNEL;

struct mem_cgroup {
	struct page_counter memory;
} KERNEL;

struct signal_struct {
	short oom_score_adj;
} KERNEL;

struct event {
	trivet_time time;
	trivet_cgroup cgroup;
	trivet_pid pid;
	char command[TASK_COMM_LEN];
	u64 rss;
	u64 memory_limit;
	u64 memory_usage;
	s32 limit_level;
	s32 oom_score_adj;
	u32 trigger_pid;
	char trigger_command[TASK_COMM_LEN];
};

TRIVET_EVENTS(events, 1 << 18);
TRIVET_ROW(struct event);

/* The last SIGKILL that the kernel sent on this CPU. */
struct kill {
	u64 sender;
	struct task_struct *target;
	u64 target_tid;
};

SCRATCH(last_kill, struct kill)

/* page_size returns 0 if the size is unknown. It is configurable on arm64. */
static __always_inline u64 page_size(void)
{
	if (bpf_core_enum_value_exists(enum page_size_enum, __PAGE_SIZE))
		return bpf_core_enum_value(enum page_size_enum, __PAGE_SIZE);
	return bpf_core_type_exists(union swap_header) ? bpf_core_type_size(union swap_header) : 0;
}

static __always_inline u64 read_rss(struct mm_struct *mm)
{
	struct mm_struct___before_6_2 *old = (void *)mm;
	s64 pages = 0;

	if (bpf_core_field_exists(old->rss_stat))
		pages = BPF_CORE_READ(old, rss_stat.count[MM_FILEPAGES].counter) +
			BPF_CORE_READ(old, rss_stat.count[MM_ANONPAGES].counter) +
			BPF_CORE_READ(old, rss_stat.count[MM_SHMEMPAGES].counter);
	else if (bpf_core_field_exists(mm->rss_stat[0].count))
		pages = BPF_CORE_READ(mm, rss_stat[MM_FILEPAGES].count) +
			BPF_CORE_READ(mm, rss_stat[MM_ANONPAGES].count) +
			BPF_CORE_READ(mm, rss_stat[MM_SHMEMPAGES].count);
	return pages > 0 ? pages * page_size() : 0;
}

/* read_memory_limit describes the memory cgroup of the task, or the ancestor, that has the least
 * room left. A container without a limit of its own still has that of its pod. */
static __always_inline void read_memory_limit(struct event *e, struct task_struct *task)
{
	struct css_set *set = BPF_CORE_READ(task, cgroups);
	void *controllers = (void *)set + bpf_core_field_offset(set->subsys);
	struct mem_cgroup *group;
	struct page_counter *counter;

	e->memory_limit = e->memory_usage = 0;
	e->limit_level = -1;
	if (!bpf_core_enum_value_exists(enum cgroup_subsys_id, memory_cgrp_id))
		return;
	bpf_probe_read_kernel(&group, sizeof(group),
			      controllers + sizeof(group) * bpf_core_enum_value(enum cgroup_subsys_id, memory_cgrp_id));
	counter = &group->memory;
	for (int level = 0; level < MAX_LEVELS && counter; level++) {
		u64 limit = BPF_CORE_READ(counter, max) * page_size(), usage = BPF_CORE_READ(counter, usage.counter) * page_size();
		bool tighter = !e->memory_limit || (s64)(limit - usage) < (s64)(e->memory_limit - e->memory_usage);

		if (!(limit >> 62) && tighter) { /* "max" is just below 2^63 */
			e->memory_limit = limit;
			e->memory_usage = usage;
			e->limit_level = level;
		}
		counter = BPF_CORE_READ(counter, parent);
	}
}

SEC("raw_tp/signal_generate")
int BPF_PROG(on_signal, int signal, u64 info, struct task_struct *target)
{
	struct kill *kill = last_kill();

	if (kill && signal == SIGKILL && info == SEND_SIG_PRIV)
		*kill = (struct kill){bpf_get_current_pid_tgid(), target, BPF_CORE_READ(target, pid)};
	return 0;
}

SEC("raw_tp/mark_victim")
int BPF_PROG(on_victim, u64 task_or_tid)
{
	struct kill *kill = last_kill();
	struct task_struct *victim;
	struct event *e;

	if (!kill || kill->sender != bpf_get_current_pid_tgid())
		return 0;
	victim = kill->target;
	if (task_or_tid != (u64)victim && task_or_tid != kill->target_tid)
		return 0;
	if (skips_task(victim))
		return 0;
	e = trivet_begin(&events, sizeof(*e));
	if (!e)
		return 0;
	e->time = bpf_ktime_get_ns();
	e->cgroup = task_cgroup(victim);
	e->pid = BPF_CORE_READ(victim, tgid);
	read_command(e->command, victim);
	e->rss = read_rss(BPF_CORE_READ(victim, mm));
	read_memory_limit(e, victim);
	e->oom_score_adj = BPF_CORE_READ(victim, signal, oom_score_adj);
	e->trigger_pid = current_pid();
	read_current_command(e->trigger_command);
	trivet_end(&events, e);
	return 0;
}

char LICENSE[] SEC("license") = "GPL";
