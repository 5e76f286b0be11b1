/* SPDX-License-Identifier: GPL-2.0 */
/* Reports retransmitted TCP data, SYNs and SYN-ACKs. */
#include "trivet/socket.h"

const volatile u16 port = 0;

struct sk_buff {
	unsigned int len;
} KERNEL;

/* Since Linux 6.17, the tracepoint also reports failed attempts, in a third argument. */
struct trace_event_raw_tcp_retransmit_skb {
	int err;
} KERNEL;

struct event {
	trivet_time time;
	trivet_cgroup cgroup;
	trivet_pid pid;
	char command[TASK_COMM_LEN];
	trivet_ip local_ip;
	u16 local_port;
	trivet_ip remote_ip;
	u16 remote_port;
	enum tcp_state state;
	u32 bytes;
};

TRIVET_EVENTS(events, 1 << 20);
TRIVET_ROW(struct event);

/* Retransmissions run in the context of an arbitrary task, so connect and listen record
 * the process. Accepted sockets inherit the record of their listener. */
struct owner {
	u32 pid;
	char command[TASK_COMM_LEN];
};

struct {
	__uint(type, BPF_MAP_TYPE_SK_STORAGE);
	__uint(map_flags, BPF_F_NO_PREALLOC | BPF_F_CLONE);
	__type(key, int);
	__type(value, struct owner);
} owners SEC(".maps");

SEC("tp_btf/inet_sock_set_state")
int BPF_PROG(on_state, struct sock *sk, int before, int after)
{
	struct owner *owner;

	if (sk->sk_protocol != IPPROTO_TCP || (after != SYN_SENT && after != LISTEN))
		return 0;
	owner = bpf_sk_storage_get(&owners, sk, NULL, BPF_SK_STORAGE_GET_F_CREATE);
	if (owner) {
		owner->pid = current_pid();
		read_current_command(owner->command);
	}
	return 0;
}

/* report takes the owner from sk and the addresses from connection. */
static __always_inline void report(struct sock *sk, struct sock_common *connection, enum tcp_state state, u32 bytes)
{
	u16 local = BPF_CORE_READ(connection, skc_num), remote = remote_port(connection);
	struct owner *owner;
	struct event *e;

	if ((port && port != local && port != remote) || trivet_skips(socket_cgroup(sk), 0))
		return;
	e = trivet_begin(&events, sizeof(*e));
	if (!e)
		return;
	*e = (struct event){
		.time = bpf_ktime_get_ns(),
		.cgroup = socket_cgroup(sk),
		.local_port = local,
		.remote_port = remote,
		.state = state,
		.bytes = bytes,
	};
	read_local_ip(e->local_ip, connection);
	read_remote_ip(e->remote_ip, connection);
	owner = bpf_sk_storage_get(&owners, sk, NULL, 0);
	if (owner) {
		e->pid = owner->pid;
		__builtin_memcpy(e->command, owner->command, sizeof(e->command));
	}
	trivet_end(&events, e);
}

SEC("tp_btf/tcp_retransmit_skb")
int BPF_PROG(on_retransmit, struct sock *sk, struct sk_buff *skb)
{
	if (bpf_core_field_exists(struct trace_event_raw_tcp_retransmit_skb, err) && (int)ctx[2])
		return 0;
	report(sk, &sk->__sk_common, sk->__sk_common.skc_state, skb->len);
	return 0;
}

/* The second argument is a struct request_sock, which starts with a struct sock_common. */
SEC("tp_btf/tcp_retransmit_synack")
int BPF_PROG(on_synack, struct sock *listener, struct sock_common *request)
{
	report(listener, request, SYN_RECV, 0);
	return 0;
}

char LICENSE[] SEC("license") = "GPL";
