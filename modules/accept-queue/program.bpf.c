/* SPDX-License-Identifier: GPL-2.0 */
/*
 * Reports the TCP listeners that have a queue or have dropped packets.
 *
 * No tracepoint fires for a SYN that finds the queue full, and a server that is stuck makes no
 * system calls. So the program visits the open files of all processes.
 */
#include "trivet/file.h"

#define SHARED_TIME 500000000 /* ns; a listener that was seen so recently belongs to several processes */

const volatile u16 port = 0;

struct sock___listener {
	u32 sk_ack_backlog, sk_max_ack_backlog;
	struct {
		int counter;
	} sk_drops;
} KERNEL;

struct bpf_iter__task_file {
	struct task_struct *task;
	struct file *file;
} KERNEL;

struct event {
	trivet_time time;
	trivet_cgroup cgroup;
	trivet_pid pid;
	char command[TASK_COMM_LEN];
	trivet_ip local_ip;
	u16 local_port;
	u32 queued;
	u32 backlog;
	u32 dropped;
};

TRIVET_EVENTS(events, 1 << 18);
TRIVET_ROW(struct event);

struct visit {
	u64 time, drops;
};

/* The last visit of each listener, by inode. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 32768);
	__type(key, u64);
	__type(value, struct visit);
} visits SEC(".maps");

static bool has_baseline; /* the first pass has ended */

SEC("iter/task_file")
int on_file(struct bpf_iter__task_file *ctx)
{
	struct task_struct *task = ctx->task;
	struct sock___listener *listener;
	struct file *file = ctx->file;
	struct visit now, *last;
	struct event e = {};
	struct sock *sk;
	u64 inode;

	if (!task || !file) {
		has_baseline = true;
		return 0;
	}
	sk = find_socket(file, SOCK_STREAM, IPPROTO_TCP);
	if (!sk || BPF_CORE_READ(sk, __sk_common.skc_state) != LISTEN || trivet_skips(socket_cgroup(sk), task->tgid))
		return 0;
	listener = (void *)sk;
	inode = BPF_CORE_READ(file, f_inode, i_ino);
	now = (struct visit){bpf_ktime_get_ns(), (u32)BPF_CORE_READ(listener, sk_drops.counter)};
	last = bpf_map_lookup_elem(&visits, &inode);
	e.local_port = BPF_CORE_READ(sk, __sk_common.skc_num);
	if ((port && port != e.local_port) || (last && now.time - last->time < SHARED_TIME))
		return 0;
	if (last)
		e.dropped = now.drops - last->drops;
	else if (has_baseline) /* the listener is newer than the module */
		e.dropped = now.drops;
	bpf_map_update_elem(&visits, &inode, &now, BPF_ANY);
	e.queued = BPF_CORE_READ(listener, sk_ack_backlog);
	if (!e.queued && !e.dropped)
		return 0;
	e.time = now.time;
	e.cgroup = socket_cgroup(sk);
	e.pid = task->tgid;
	read_command(e.command, task);
	read_local_ip(e.local_ip, &sk->__sk_common);
	e.backlog = BPF_CORE_READ(listener, sk_max_ack_backlog);
	trivet_output(&events, &e, sizeof(e));
	return 0;
}

char LICENSE[] SEC("license") = "GPL";
