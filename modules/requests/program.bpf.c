/* SPDX-License-Identifier: GPL-2.0 */
/*
 * Reports the data that processes move through TCP sockets, the life cycle of those sockets,
 * and DNS over UDP. The decoder in node/observe/requests turns these events into requests.
 */
#include "trivet/errno.h"

#include "call.h"
#include "connection.h"
#include "datagram.h"
#include "tls.h"

#define SHUTDOWN_MASK 3 /* both directions */

/* Without tls, the node loads none of the uprobes, and no socket looks for a session. */
const volatile bool tls = false;

/* A connection that has sent MAX_PRELUDE bytes without a TLS record is not searched for more. */
#define MAX_PRELUDE (16 << 10)

/* A vector within these limits is short. More buffers would not fit on the stack. */
#define SHORT_VECTOR 512
#define SHORT_VECTOR_BUFFERS 4

/* MAX_VISITED bounds the time without preemption. A batch can have a million empty buffers. */
#define MAX_VISITED (4 * UIO_MAXIOV)

/* emit_part emits the part of t that is in buffer i, and reports whether to continue. */
__noinline int emit_part(struct transfer *t, struct call *call, u64 i)
{
	struct iovec v;

	if (!t || !call)
		return false;
	if (call->visited >= MAX_VISITED)
		return false;
	call->visited++;
	v = read_buffer(call, i);
	if (!v.base && v.length)
		return false;
	emit_buffer(t, v.base, v.length);
	return t->left && t->allowance && i + 1 < call->buffers;
}

/* emit_short_vector emits all of t, such as a header and a small body, as one event. */
__noinline int emit_short_vector(struct transfer *t, struct call *call)
{
	struct iovec v[SHORT_VECTOR_BUFFERS] = {};

	if (!t || !call)
		return 0;
	if (t->left <= 224)
		t->first = emit_gathered(&t->event, call, v, SHORT_VECTOR_BUFFERS, 224);
	else
		t->first = emit_gathered(&t->event, call, v, SHORT_VECTOR_BUFFERS, SHORT_VECTOR);
	t->left = 0;
	return 0;
}

/* emit_data emits as much of t as may be copied from the buffers of call. */
static __always_inline void emit_data(struct transfer *t, struct call *call)
{
	if (!call->buffers)
		emit_buffer(t, call->data, call->size);
	else if (call->buffers > 1 && call->buffers <= SHORT_VECTOR_BUFFERS && call->size <= SHORT_VECTOR)
		emit_short_vector(t, call);
	else
		for (u64 i = 0; i < UIO_MAXIOV && emit_part(t, call, i); i++)
			;
}

/* report_stream reports the data of a call on a stream socket, and whether it may be TLS. */
__noinline int report_stream(struct call *call)
{
	struct transfer t = {};
	struct connection *c;
	u64 *offset, end;
	bool received, may_be_tls;

	if (!call)
		return 0;
	received = call->received;
	c = find_stream(call);
	if (!c)
		return 0;
	may_be_tls = c->records || (u32)c->offset[SENT] < MAX_PRELUDE;
	offset = received ? &c->offset[RECEIVED] : &c->offset[SENT];
	end = find_position(c, call, *offset + call->size + call->following) - call->following;
	t.event.kind = received ? RECEIVED : SENT;
	t.event.offset = end - call->size;
	t.event.reverse = received ? c->offset[SENT] : c->offset[RECEIVED];
	if (received)
		c->arrival = call->arrival;
	/* A send returns after the response if a peer on the same CPU preempts it. */
	if (!c->tls && admit(&t.event, c, c->sequenced && !received ? call->departure : 0)) {
		start_transfer(&t, call->size);
		/* With MSG_TRUNC, TCP discards the data. */
		if (call->data && !(t.event.flags & IGNORED) && !(received && call->flags & MSG_TRUNC))
			emit_data(&t, call);
		end_transfer(&t);
	}
	*offset = end; /* last, so that no event of the other direction reports it early */
	return may_be_tls && (!t.first || is_record_type(t.first));
}

static __always_inline bool is_payload(struct call *call)
{
	return call->size && !(call->received && call->flags & (MSG_PEEK | MSG_OOB | MSG_ERRQUEUE));
}

/* report_message reports a call, or one of its messages if header is a struct msghdr. */
static __always_inline int report_message(struct call *call, u64 header, u64 protocol)
{
	if (!is_payload(call))
		return 0;
	if (header)
		read_message(call, header);
	if (protocol == IPPROTO_UDP)
		return report_datagram(call);
	return report_stream(call) && tls ? note_record(call) : 0;
}

/* report_unseen reports the size of the data that has moved in one direction since the last
 * event, for the ways of using a socket whose data is not in the process's buffers. It
 * overwrites call, except for its socket, because a second one would not fit on the stack. */
__noinline int report_unseen(struct call *call, bool received)
{
	struct connection *c = call ? find_connection(call->sk, 0, 0) : NULL;
	u64 offset;

	if (!c)
		return 0;
	*call = (struct call){.sk = call->sk, .received = received};
	offset = received ? c->offset[RECEIVED] : c->offset[SENT];
	probe_progress(call);
	call->size = find_position(c, call, offset) - offset;
	return call->size ? report_stream(call) : 0;
}

/* A batch is the progress of a thread in sendmmsg or recvmmsg. */
struct batch {
	u64 sk, headers;
	u32 next;
};

struct {
	__uint(type, BPF_MAP_TYPE_TASK_STORAGE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, int);
	__type(value, struct batch);
} batches SEC(".maps");

/* is_partial reports whether a send has left data in the buffers of call. */
__noinline int is_partial(struct call *call)
{
	u64 total = 0;

	for (u64 i = 0; call && i < UIO_MAXIOV && i < call->buffers; i++) {
		struct iovec v;

		bpf_probe_read_user(&v, sizeof(v), (void *)call->data + i * sizeof(v));
		total += v.length;
	}
	return call && call->size < total;
}

/* report_next_message reports one message of a batch. The tracepoints do not say which, so it
 * counts them and follows the kernel's rules for ending the call. */
static __always_inline void report_next_message(struct call *call, int result, u16 protocol)
{
	struct batch *b = bpf_task_storage_get(&batches, bpf_get_current_task_btf(), NULL, BPF_LOCAL_STORAGE_GET_F_CREATE);
	bool last;

	if (!b) {
		trivet_lost();
		mark_process(bpf_get_current_pid_tgid() >> 32, bpf_get_current_cgroup_id(), MARK_LOST);
		return;
	}
	if (b->sk != call->sk || b->headers != call->data || b->next >= call->messages)
		*b = (struct batch){call->sk, call->data};
	report_message(call, b->headers + b->next * sizeof(struct mmsghdr), protocol);
	last = ++b->next >= min(call->messages, UIO_MAXIOV) || result < 0;
	/* A datagram is sent whole or not at all. */
	if (last || (result > 0 && !call->received && protocol != IPPROTO_UDP && is_partial(call)))
		b->next = 0;
}

/* address_of turns a pointer into an integer that other functions accept. */
static __always_inline u64 address_of(struct sock *sk)
{
	u64 address;

	bpf_probe_read_kernel(&address, sizeof(address), &sk);
	return address;
}

/* CAST makes memory readable as a type of the kernel, without the call of a helper. Linux 6.2
 * added the function. */
extern void *bpf_rdonly_cast(const void *address, u32 type) __ksym __weak;
#define CAST(type, address) ((type *)bpf_rdonly_cast(address, bpf_core_type_id_kernel(type)))

struct hlist_head {
	struct hlist_node *first;
} KERNEL;

/* refers_to is a faster way to compare the result of find_file. */
static __always_inline bool refers_to(u32 fd, struct file *file)
{
	struct fdtable *table = bpf_get_current_task_btf()->files->fdt;

	/* Any struct that consists of one pointer would do. */
	return fd < table->max_fds && (void *)CAST(struct hlist_head, table->fd + fd)->first == file;
}

/* on_transfer runs inside the call, after the socket has taken or delivered the data. */
SEC("tp_btf/sock_send_length")
int BPF_PROG(on_transfer, struct sock *sk, int result)
{
	struct call call = {.size = result > 0 ? result : 0};
	u16 protocol = sk->sk_protocol;
	struct file *file;
	bool known;

	if (!is_internet(sk->__sk_common.skc_family) || (!is_stream(protocol) && protocol != IPPROTO_UDP))
		return 0;
	if (((struct sock___stream *)sk)->sk_type == SOCK_RAW)
		return 0;
	known = read_call(&call, current_registers());
	asm volatile("" : : "r"(&call) : "memory"); /* or clang keeps copies of its fields on the stack */
	if (result <= 0 && call.form != MESSAGES)
		return 0;
	file = ((struct sock___stream *)sk)->sk_socket->file;
	if (!file) /* the kernel's own socket, as for NFS */
		return 0;
	call.sk = (u64)sk; /* an integer to the functions that read it from memory */
	known = known && refers_to(call.fd, file);
	if (protocol == IPPROTO_TCP) {
		struct tcp_sock *tp = CAST(struct tcp_sock, sk);

		SET_PROGRESS(&call, tp, LOAD);
	}
	if (!known) {
		/* io_uring or a 32-bit program */
		if (protocol == IPPROTO_TCP) {
			report_unseen(&call, false);
			report_unseen(&call, true);
		}
	} else if (call.form == MESSAGES) {
		report_next_message(&call, result, protocol);
	} else {
		report_message(&call, call.form == MESSAGE ? call.data : 0, protocol);
	}
	return 0;
}

/* report_batched reports the struct mmsghdr at header, after the call has returned. */
__noinline int report_batched(struct call *call, u64 header, u64 protocol)
{
	u32 size;

	if (!call)
		return 0;
	bpf_probe_read_user(&size, sizeof(size), (void *)header + offsetof(struct mmsghdr, length));
	call->size = size;
	call->following -= size;
	if (!is_payload(call))
		return 0;
	read_message(call, header);
	return protocol == IPPROTO_UDP ? report_datagram(call) : report_stream(call);
}

/* sum_batch returns the bytes in count messages. */
__noinline int sum_batch(u64 headers, u64 count)
{
	u32 total = 0, size;

	for (u64 i = 0; i < UIO_MAXIOV && i < count; i++) {
		bpf_probe_read_user(&size, sizeof(size), (void *)headers + i * sizeof(struct mmsghdr) + offsetof(struct mmsghdr, length));
		total += size;
	}
	return total;
}

/* on_return replaces on_transfer before Linux 6.3. It runs for every system call. */
SEC("tp_btf/sys_exit")
int BPF_PROG(on_return, void *regs, long result)
{
	struct call call = {.size = result};
	u64 protocol, headers;

	if (result <= 0 || !read_call(&call, regs))
		return 0;
	call.sk = find_socket(call.fd);
	protocol = call.sk ? read_protocol(call.sk) : 0;
	if (!is_stream(protocol) && protocol != IPPROTO_UDP)
		return 0;
	probe_progress(&call);
	if (call.form != MESSAGES) {
		report_message(&call, call.form == MESSAGE ? call.data : 0, protocol);
		return 0;
	}
	headers = call.data;
	call.following = sum_batch(headers, result);
	for (u64 i = 0; i < UIO_MAXIOV && i < result; i++)
		report_batched(&call, headers + i * sizeof(struct mmsghdr), protocol);
	return 0;
}

/* on_splice sees the data that splice takes from a socket, which passes no other tracepoint. */
SEC("tp_btf/tcp_rcv_space_adjust")
int BPF_PROG(on_splice, struct sock *sk)
{
	void *regs = current_registers();
	struct syscall_args a;
	struct call call = {};
	bool received;

	if (identify_call(syscall_number(regs), &received) != SPLICE)
		return 0;
	read_syscall_args(&a, regs);
	call.sk = find_socket(a.arg[0]);
	if (call.sk == (u64)sk)
		report_unseen(&call, true);
	return 0;
}

__noinline int open_connection(u64 sk, bool accepted)
{
	struct event e = {.kind = CONNECTING};
	struct connection c = {};

	init_connection(&c, sk, accepted ? SERVER : 0);
	if (accepted) {
		set_origin(&c, sk, 0, 0);
		find_caller(&c, sk, false);
	} else if (admit(&e, &c, 0)) {
		emit(&e, 0, 0);
	}
	add_connection(&c, sk);
	return 0;
}

/* note_caller keeps the caller for which the node's proxy is connecting, for find_caller. */
__noinline int note_caller(u64 sk)
{
	struct process process;
	struct relay r = {};
	struct caller caller;

	if (!read_relay(&r, sk, false))
		return 0;
	process = find_process();
	if (!is_proxy(&process))
		return 0;
	caller = read_announcement();
	bpf_map_update_elem(&callers, &r, &caller, BPF_ANY);
	return 0;
}

/* forget_caller undoes note_caller for a connect that has failed. */
__noinline int forget_caller(u64 sk)
{
	struct relay r = {};

	if (read_relay(&r, sk, false))
		bpf_map_delete_elem(&callers, &r);
	return 0;
}

/* is_closing reports whether the process has released a socket that is now sending its FIN.
 * After a mere shutdown, it may still read. */
static __always_inline bool is_closing(struct sock *sk, int state)
{
	return (state == FIN_WAIT1 || state == LAST_ACK) && ((struct sock___stream *)sk)->sk_shutdown == SHUTDOWN_MASK &&
	       syscall_number(current_registers()) != SYSCALL(48, 210);
}

SEC("tp_btf/inet_sock_set_state")
int BPF_PROG(on_state, struct sock *sk, int before, int after)
{
	u64 key = address_of(sk);
	struct connection *c;

	if (!is_stream(sk->sk_protocol))
		return 0;
	if (after == SYN_SENT)
		note_caller(key);
	if (after == SYN_SENT || (before == SYN_RECV && after == ESTABLISHED)) {
		c = bpf_map_lookup_elem(&connections, &key);
		if (c) /* an earlier socket whose end was missed */
			remove_connection(c, key);
		if (find_room(key, after == SYN_SENT))
			open_connection(key, after == ESTABLISHED);
		return 0;
	}
	if (is_closing(sk, after)) {
		end_connection(key, CLOSED);
		return 0;
	}
	c = before == SYN_SENT || after == CLOSE ? bpf_map_lookup_elem(&connections, &key) : NULL;
	if (!c)
		return 0;
	c->error = sk->sk_err;
	if (after != CLOSE) { /* A simultaneous open passes through SYN_RECV. */
		set_origin(c, key, 0, 0);
		report_state(c, CONNECTED);
	} else if (before == SYN_SENT) {
		if (!c->error) /* The process closed the socket, or no local port was free. */
			c->error = BPF_CORE_READ((struct inet_sock *)sk, inet_sport) ? ECANCELED : EADDRNOTAVAIL;
		forget_caller(key);
		end_connection(key, CONNECT_FAILED);
	} else if (sk->sk_protocol == IPPROTO_MPTCP) { /* on_destroy sees only its subflows */
		end_connection(key, LOST);
	}
	return 0;
}

/* on_destroy ends the connections that were reset or shut down, whose process could read
 * buffered data until it closed them. */
SEC("tp_btf/tcp_destroy_sock")
int BPF_PROG(on_destroy, struct sock *sk)
{
	end_connection(address_of(sk), CLOSED);
	return 0;
}

char LICENSE[] SEC("license") = "GPL";
