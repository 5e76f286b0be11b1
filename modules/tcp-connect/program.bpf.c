/* SPDX-License-Identifier: GPL-2.0 */
#include "trivet.h"

/* TCP states from include/net/tcp_states.h. */
#define TCP_ESTABLISHED 1
#define TCP_SYN_SENT 2

#define AF_INET 2
#define AF_INET6 10
#define IPPROTO_TCP 6

struct in6_addr {
	u8 bytes[16];
};

struct sock_common {
	u32 skc_daddr;
	u32 skc_rcv_saddr;
	u16 skc_dport; /* network byte order */
	u16 skc_family;
	struct in6_addr skc_v6_daddr;
	struct in6_addr skc_v6_rcv_saddr;
} KERNEL;

struct sock {
	struct sock_common __sk_common;
	u16 sk_protocol;
	int sk_err;
} KERNEL;

struct inet_sock {
	u16 inet_sport; /* network byte order; preserved after a failed connect */
} KERNEL;

/* The row layout. It must match the columns in module.yaml. */
struct event {
	u64 when;
	u64 took;
	u32 pid;
	char command[16];
	u8 from[16];
	u8 to[16];
	u16 from_port;
	u16 to_port;
	u8 ok;
};

TRIVET_EVENTS(events, 1 << 18);

/* A connection attempt in progress. The LRU map evicts attempts that never complete. */
struct attempt {
	u64 when;
	u32 pid;
	char command[16];
};

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 10240);
	__type(key, u64);
	__type(value, struct attempt);
} attempts SEC(".maps");

ALWAYS_INLINE void copy_address(u8 *to, u16 family, u32 v4, const struct in6_addr *v6)
{
	if (family == AF_INET6) {
		bpf_probe_read_kernel(to, 16, v6);
		return;
	}
	__builtin_memset(to, 0, 10);
	to[10] = to[11] = 0xff;
	__builtin_memcpy(to + 12, &v4, 4);
}

/* on_state handles TCP state changes. The change to SYN_SENT runs in the connecting process,
 * but the next one runs in an arbitrary context, so the process is recorded at the start. */
PROGRAM(on_state)
{
	struct sock *sk = (void *)ctx[0];
	int before = ctx[1], after = ctx[2];
	u64 key = (u64)sk;
	struct attempt *b;
	struct event *e;
	u64 now;
	u16 family, port = 0;

	if (sk->sk_protocol != IPPROTO_TCP)
		return 0;
	if (after == TCP_SYN_SENT) {
		struct attempt attempt = {.when = bpf_ktime_get_ns(), .pid = bpf_get_current_pid_tgid() >> 32};

		bpf_get_current_comm(attempt.command, sizeof(attempt.command));
		bpf_map_update_elem(&attempts, &key, &attempt, BPF_ANY);
		return 0;
	}
	if (before != TCP_SYN_SENT)
		return 0;
	b = bpf_map_lookup_elem(&attempts, &key);
	if (!b)
		return 0;
	now = bpf_ktime_get_ns();
	e = trivet_begin(&events, sizeof(*e));
	if (e) {
		family = sk->__sk_common.skc_family;
		e->when = b->when;
		e->took = now - b->when;
		e->pid = b->pid;
		__builtin_memcpy(e->command, b->command, sizeof(e->command));
		copy_address(e->from, family, sk->__sk_common.skc_rcv_saddr, &sk->__sk_common.skc_v6_rcv_saddr);
		copy_address(e->to, family, sk->__sk_common.skc_daddr, &sk->__sk_common.skc_v6_daddr);
		bpf_probe_read_kernel(&port, sizeof(port), &((struct inet_sock *)sk)->inet_sport);
		e->from_port = __builtin_bswap16(port);
		e->to_port = __builtin_bswap16(sk->__sk_common.skc_dport);
		e->ok = after == TCP_ESTABLISHED;
		trivet_end(&events, e);
	}
	bpf_map_delete_elem(&attempts, &key);
	return 0;
}
