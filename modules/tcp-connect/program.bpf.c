/* SPDX-License-Identifier: GPL-2.0 */
/* Reports each outbound TCP handshake when it succeeds or fails, and each connect that cannot start one. */
#include "trivet/errno.h"
#include "trivet/file.h"
#include "trivet/result.h"

const volatile u16 port = 0;
const volatile u32 min_latency_us = 0;
const volatile bool failed_only = false;

struct inet_sock {
	__be16 inet_sport; /* unlike skc_num, still set when a handshake fails */
} KERNEL;

struct tcp_sock {
	u32 total_retrans;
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
	trivet_duration latency;
	u32 retransmits;
	enum error error;
};

TRIVET_EVENTS(events, 1 << 20);
TRIVET_ROW(struct event);

/* A handshake ends in the context of an arbitrary task, so its start records the process. */
struct attempt {
	u64 start; /* 0 after the handshake */
	u32 pid;
	char command[TASK_COMM_LEN];
};

/* Socket storage has no size limit and is freed with the socket. */
struct {
	__uint(type, BPF_MAP_TYPE_SK_STORAGE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, int);
	__type(value, struct attempt);
} attempts SEC(".maps");

/* Whether a thread's current call of connect has started a handshake. */
struct {
	__uint(type, BPF_MAP_TYPE_TASK_STORAGE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, int);
	__type(value, u32);
} started SEC(".maps");

static __always_inline u32 *has_started(void)
{
	return bpf_task_storage_get(&started, bpf_get_current_task_btf(), NULL, BPF_LOCAL_STORAGE_GET_F_CREATE);
}

static __always_inline void start_attempt(struct sock *sk)
{
	u32 *mark = has_started();
	struct attempt *a;

	if (mark)
		*mark = true;
	if ((port && port != remote_port(&sk->__sk_common)) || trivet_skips(socket_cgroup(sk), current_pid()))
		return;
	a = bpf_sk_storage_get(&attempts, sk, NULL, BPF_SK_STORAGE_GET_F_CREATE);
	if (!a) {
		trivet_lost();
		return;
	}
	a->start = bpf_ktime_get_ns();
	a->pid = current_pid();
	read_current_command(a->command);
}

static __always_inline void end_attempt(struct sock *sk, bool established)
{
	struct attempt *a = bpf_sk_storage_get(&attempts, sk, NULL, 0);
	__be16 local_port;
	u64 now, latency;
	struct event *e;

	if (!a || !a->start)
		return;
	now = bpf_ktime_get_ns();
	latency = now - a->start;
	a->start = 0;
	if ((failed_only && established) || latency < min_latency_us * 1000ULL)
		return;
	e = trivet_begin(&events, sizeof(*e));
	if (!e)
		return;
	local_port = BPF_CORE_READ((struct inet_sock *)sk, inet_sport);
	e->time = now;
	e->cgroup = socket_cgroup(sk);
	e->pid = a->pid;
	__builtin_memcpy(e->command, a->command, sizeof(e->command));
	read_local_ip(e->local_ip, &sk->__sk_common);
	e->local_port = bpf_ntohs(local_port);
	read_remote_ip(e->remote_ip, &sk->__sk_common);
	e->remote_port = remote_port(&sk->__sk_common);
	e->latency = latency;
	e->retransmits = BPF_CORE_READ((struct tcp_sock *)sk, total_retrans);
	if (established)
		e->error = 0;
	else if (sk->sk_err)
		e->error = sk->sk_err;
	else /* The process closed the socket, or no local port was free. */
		e->error = local_port ? ECANCELED : EADDRNOTAVAIL;
	trivet_end(&events, e);
}

SEC("tp_btf/inet_sock_set_state")
int BPF_PROG(on_state, struct sock *sk, int before, int after)
{
	if (sk->sk_protocol != IPPROTO_TCP)
		return 0;
	if (after == SYN_SENT)
		start_attempt(sk);
	/* A simultaneous open passes through SYN_RECV. */
	else if ((before == SYN_SENT && after != SYN_RECV) || before == SYN_RECV)
		end_attempt(sk, after == ESTABLISHED);
	return 0;
}

/* is_local_error reports whether routes or a policy can give this error before a packet is sent. */
static __always_inline bool is_local_error(long error)
{
	return error == ENETUNREACH || error == EHOSTUNREACH || error == EPERM || error == EACCES || error == EADDRNOTAVAIL ||
	       error == EINVAL;
}

static __always_inline int report_failure(void *regs, long result)
{
	struct event e = {.error = -result};
	struct syscall_args a;
	struct sock *sk;
	u32 *mark;

	if (syscall_number(regs) != SYSCALL(42, 203) || is_32bit_syscall(regs))
		return 0;
	mark = has_started();
	if (mark && *mark) {
		*mark = false;
		return 0;
	}
	if (!is_local_error(-result) || min_latency_us)
		return 0;
	read_syscall_args(&a, regs);
	sk = find_socket(find_file(a.arg[0]), SOCK_STREAM, IPPROTO_TCP);
	e.remote_port = read_socket_address(e.remote_ip, a.arg[1]);
	if (!sk || (port && port != e.remote_port) || trivet_skips(socket_cgroup(sk), current_pid()))
		return 0;
	e.time = bpf_ktime_get_ns();
	e.cgroup = socket_cgroup(sk);
	e.pid = current_pid();
	read_current_command(e.command);
	read_local_ip(e.local_ip, &sk->__sk_common);
	e.local_port = BPF_CORE_READ(sk, __sk_common.skc_num);
	trivet_output(&events, &e, sizeof(e));
	return 0;
}

ON_RESULT(report_failure)

char LICENSE[] SEC("license") = "GPL";
