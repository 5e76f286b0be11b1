/* SPDX-License-Identifier: GPL-2.0 */
/* The state of TCP connections, and the choice of those that are reported. */
#ifndef REQUESTS_CONNECTION_H
#define REQUESTS_CONNECTION_H

#include "trivet/socket.h"

#include "call.h"
#include "event.h"
#include "relay.h"

#define IPPROTO_MPTCP 262
#define CAP_SYS_ADMIN 21

/* A connection that is not decoded has an event for each change of direction, from which the decoder
 * times its turns, and otherwise at most one in IGNORED_INTERVAL. */
#define IGNORED_INTERVAL 5000000ULL
/* REFUSED_INTERVAL is the time between a cgroup's events REFUSED. */
#define REFUSED_INTERVAL 1000000000ULL

/* MIDSTREAM is the first offset of a connection whose start was not seen. Its low 32 bits are 0. */
#define MIDSTREAM (1ULL << 32)

/* An epoch lasts 16 ticks of the kernel's timer, which is 16 to 160 ms. */
#define EPOCH_SHIFT 4

const volatile u32 pid = 0;

/* Set by the loader: the inode of the node's PID namespace, or 0 for the initial one. */
const volatile u32 trivet_pid_namespace = 0;

#define MAX_PID_NS_LEVEL 32

struct pid_namespace {
	struct {
		unsigned int inum;
	} ns;
} KERNEL;

struct upid {
	int nr;
	struct pid_namespace *ns;
};

struct pid {
	unsigned int level;
	struct upid numbers[1]; /* one for each level */
} KERNEL;

struct task_struct___pid {
	struct pid *thread_pid;
} KERNEL;

struct bpf_map {
	u32 max_entries;
} KERNEL;

struct inode {
	unsigned long i_ino;
} KERNEL;

struct file {
	struct inode *f_inode;
	void *private_data;
} KERNEL;

struct socket {
	struct file *file;
	struct sock *sk;
} KERNEL;

struct fdtable {
	unsigned int max_fds;
	struct file **fd;
} KERNEL;

struct files_struct {
	struct fdtable *fdt;
} KERNEL;

struct sock___stream {
	struct socket *sk_socket;
	u32 sk_max_ack_backlog;
	u16 sk_type;
	u8 sk_shutdown;
} KERNEL;

struct tcp_sock {
	struct {
		struct {
			u32 lrcvtime; /* the low half of jiffies when data last arrived */
		} icsk_ack;
	} inet_conn;
	u32 write_seq;  /* follows the last byte that the process has written */
	u32 copied_seq; /* follows the last byte that it has read */
	u32 snd_nxt;
	u64 tcp_wstamp_ns;   /* when the last segment left or, with pacing, when the next one may */
	u64 tcp_clock_cache; /* when TCP last sent or received */
} KERNEL;

struct user_namespace {
	int level; /* 0 for the host's */
} KERNEL;

struct cred {
	struct {
		u64 bits;
	} cap_effective;
	struct user_namespace *user_ns;
} KERNEL;

struct task_struct___cred {
	const struct cred *cred;
} KERNEL;

/* A process describes the caller of a system call. */
struct process {
	u64 cgroup;
	union {
		char command[TASK_COMM_LEN];
		u64 command_words[2];
	};
	u32 pid;
	u8 shift;
	bool traced;
};

struct connection {
	/* id is random, because the kernel reuses the addresses of sockets. */
	u64 id;
	/* The next offsets, by direction, on the socket and inside TLS. */
	u64 offset[2], plaintext_offset[2];
	/* origin holds the sequence numbers of the first offsets. */
	u32 origin[2];
	u64 last_event; /* its time, or 0 if the decoder does not know the connection */
	/* Looking up the process and the decoder's advice costs a third of an event, so the results
	 * are kept while the process and the epoch stay the same. */
	struct process process;
	u32 epoch;
	u32 arrival; /* as in struct call, at the latest receive */
	u8 ignored;
	u8 last_kind; /* of the latest event */
	trivet_ip peer_address;
	u16 peer_port;
	u8 flags;
	u8 error;
	bool sequenced; /* origin is set */
	bool tls;       /* the plaintext is reported instead of the socket's data */
	bool records;   /* a TLS record was seen */
	bool hello;     /* its ClientHello was seen */
	u64 session_process; /* the process whose TLS session is known to use the socket, or 0 */
	u64 session;         /* the address of that session */
};

/* connections has the address of a struct sock as its key, because neither uprobes nor on_return
 * can use socket storage. It evicts nothing. A connection that finds no room
 * is added once there is some, as one that is older than the module. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 65536);
	__type(key, u64);
	__type(value, struct connection);
} connections SEC(".maps");

/* connection_count is the number of entries in connections. */
static s64 connection_count;

/* refusals has the time of each cgroup's last event REFUSED. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 4096);
	__type(key, u64);
	__type(value, u64);
} refusals SEC(".maps");

/* A local is an address in one process. */
struct local {
	u64 process, id;
};

/* A socket_ref refers to a connection, and not to a later one at the same address. */
struct socket_ref {
	u64 sk;
	u32 id;
};

/* A session is an SSL or a tls.Conn that has had a socket; see tls.h. */
struct session {
	struct socket_ref socket;
	u32 reports; /* counts the calls that were reported */
};

/* sessions has at most one entry for each connection. It evicts only
 * because a session that is paired while its socket closes can stay behind. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 65536);
	__type(key, struct local);
	__type(value, struct session);
} sessions SEC(".maps");

/* The decoder lists the IDs of the connections that it has given up on. The value is 1, plus
 * PLAINTEXT if that includes the data inside TLS. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 16384);
	__type(key, u64);
	__type(value, u8);
} ignored SEC(".maps");

/* Under overload, the decoder lists the busiest cgroups. One in 1 << value of their
 * connections is reported. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 4096);
	__type(key, u64);
	__type(value, u8);
} shifts SEC(".maps");

static __always_inline struct file *find_file(u32 fd)
{
	struct fdtable *table = bpf_get_current_task_btf()->files->fdt;
	struct file *file = NULL;

	if (fd < table->max_fds)
		bpf_probe_read_kernel(&file, sizeof(file), table->fd + fd);
	return file;
}

/* find_socket returns the address of the struct sock of a descriptor, or 0. */
static __always_inline u64 find_socket(u32 fd)
{
	struct file *file = find_file(fd);
	struct socket *socket = BPF_CORE_READ(file, private_data);

	if (!socket || BPF_CORE_READ(socket, file) != file)
		return 0;
	return (u64)BPF_CORE_READ(socket, sk);
}

static __always_inline bool is_internet(u16 family)
{
	return family == AF_INET || family == AF_INET6;
}

static __always_inline bool is_stream(u16 protocol)
{
	return protocol == IPPROTO_TCP || protocol == IPPROTO_MPTCP;
}

/* A raw socket can name any protocol, but has none of its state. */
#define SOCK_RAW 3

/* read_protocol returns the protocol of an Internet socket that is not raw, and 0 for others. */
static __always_inline u16 read_protocol(u64 address)
{
	struct sock *sk = (void *)address;

	if (!is_internet(BPF_CORE_READ(sk, __sk_common.skc_family)) || BPF_CORE_READ((struct sock___stream *)sk, sk_type) == SOCK_RAW)
		return 0;
	return BPF_CORE_READ(sk, sk_protocol);
}

struct mptcp_sock {
	struct {
		bool server_side;
	} pm;
} KERNEL;

/* is_accepted relies on such a socket inheriting the backlog of its listener, which has none with MPTCP. */
static __always_inline bool is_accepted(u64 sk)
{
	struct mptcp_sock *multipath = (void *)sk;

	if (bpf_core_field_exists(multipath->pm.server_side) && read_protocol(sk) == IPPROTO_MPTCP)
		return BPF_CORE_READ(multipath, pm.server_side);
	return BPF_CORE_READ((struct sock___stream *)sk, sk_max_ack_backlog);
}

/* SET_PROGRESS sets the sequence, and the departure or arrival, of a call. read is BPF_CORE_READ or,
 * for a pointer whose type the verifier knows, the faster LOAD. */
#define LOAD(pointer, field) ((pointer)->field)
#define SET_PROGRESS(call, tp, read)                                                                 \
	do {                                                                                         \
		if ((call)->received) {                                                              \
			(call)->sequence = read(tp, copied_seq);                                     \
			(call)->arrival = read(tp, inet_conn.icsk_ack.lrcvtime);                     \
			barrier();                                                                   \
			break;                                                                       \
		}                                                                                    \
		(call)->sequence = read(tp, write_seq);                                              \
		if (read(tp, snd_nxt) == (call)->sequence)                                           \
			(call)->departure = min(read(tp, tcp_wstamp_ns), read(tp, tcp_clock_cache)); \
	} while (0)

static __always_inline void probe_progress(struct call *call)
{
	struct tcp_sock *tp = (void *)call->sk;

	SET_PROGRESS(call, tp, BPF_CORE_READ);
}

/* find_position returns the offset that the process has reached according to the kernel, which
 * also counts the bytes that no program saw. expected is the result if there were none. */
static __always_inline u64 find_position(struct connection *c, struct call *call, u64 expected)
{
	s32 ahead;

	if (!c->sequenced)
		return expected;
	ahead = call->sequence - (call->received ? c->origin[RECEIVED] : c->origin[SENT]) - (u32)expected;
	return ahead > 1 ? expected + ahead : expected; /* a FIN counts as one byte */
}

/* set_origin starts the offsets of c before the given numbers of bytes. */
static __always_inline void set_origin(struct connection *c, u64 sk, u32 sent, u32 received)
{
	struct tcp_sock *tp = (void *)sk;

	c->origin[SENT] = BPF_CORE_READ(tp, write_seq) - sent;
	c->origin[RECEIVED] = BPF_CORE_READ(tp, copied_seq) - received;
	c->sequenced = read_protocol(sk) == IPPROTO_TCP;
}

static __always_inline void init_connection(struct connection *c, u64 sk, u8 flags)
{
	c->id = (u64)bpf_get_prandom_u32() << 32 | bpf_get_prandom_u32();
	c->flags = flags;
	read_remote_ip(c->peer_address, (void *)sk);
	c->peer_port = remote_port((void *)sk);
}

/* find_caller corrects the peer of an accepted connection that has come through the node's proxy.
 * If its handshake was missed, a pod that seems to call itself may have any caller. */
__noinline int find_caller(struct connection *c, u64 sk, bool missed)
{
	struct relay r = {};
	struct caller *caller;

	if (!c || !(c->flags & SERVER) || !read_relay(&r, sk, true))
		return 0;
	caller = bpf_map_lookup_elem(&callers, &r);
	if (caller) {
		__builtin_memcpy(c->peer_address, caller->address, sizeof(c->peer_address));
		c->peer_port = caller->port;
		bpf_map_delete_elem(&callers, &r);
	} else if (missed && !is_loopback(&r)) {
		c->peer_port = 0;
	}
	return 0;
}

/* is_admin reports whether the task has CAP_SYS_ADMIN on the host. */
static __always_inline bool is_admin(struct task_struct *task)
{
	const struct cred *cred = ((struct task_struct___cred *)task)->cred;
	u32 capabilities;

	bpf_core_read(&capabilities, sizeof(capabilities), &cred->cap_effective);
	return capabilities & 1 << CAP_SYS_ADMIN && !cred->user_ns->level;
}

/* is_proxy reports whether p, the current process, is the node's proxy. Any process can take its
 * name, which is node/traffic.ProcessName, but not its privilege. */
static __always_inline bool is_proxy(struct process *p)
{
	const struct process proxy = {.command = "trivet-traffic"};

	return p->command_words[0] == proxy.command_words[0] && p->command_words[1] == proxy.command_words[1] &&
	       is_admin(bpf_get_current_task_btf());
}

/* is_on_node reports whether the current process is in the node's PID namespace or below. The node
 * would omit the rows of others, but only after their events had taken its buffer and its CPU. */
__noinline int is_on_node(void)
{
	struct pid *id = ((struct task_struct___pid *)bpf_get_current_task_btf())->thread_pid;
	struct upid *numbers = (void *)id + bpf_core_field_offset(id->numbers);

	for (u64 i = 1; i <= MAX_PID_NS_LEVEL && i <= id->level; i++) {
		struct pid_namespace *ns;

		bpf_probe_read_kernel(&ns, sizeof(ns), &numbers[i].ns);
		if (BPF_CORE_READ(ns, ns.inum) == trivet_pid_namespace)
			return true;
	}
	return false;
}

static __always_inline struct process find_process(void)
{
	struct task_struct *task = bpf_get_current_task_btf();
	struct process p = {.pid = task->tgid, .cgroup = bpf_get_current_cgroup_id()};
	u8 *shift = bpf_map_lookup_elem(&shifts, &p.cgroup);
	u64 foreign = mark_key(p.pid, MARK_FOREIGN);

	bpf_core_read_str(p.command, sizeof(p.command), &task->group_leader->comm);
	/* The requests that the proxy passes on are reported at their two ends. */
	p.traced = !is_proxy(&p) && (!pid || pid == p.pid) && (!trivet_pid_namespace || is_on_node()) &&
		   !bpf_map_lookup_elem(&marks, &foreign) && !trivet_skips(p.cgroup, p.pid);
	p.shift = shift ? *shift : 0;
	return p;
}

/* describe_process attributes e to p, and reports whether that is traced. */
static __always_inline bool describe_process(struct event *e, struct process *p)
{
	e->cgroup = p->cgroup;
	__builtin_memcpy(e->command, p->command, sizeof(e->command));
	e->pid = p->pid;
	e->shift = p->shift;
	return p->traced;
}

/* report_refusal counts a call of the current process whose connection has found no room. */
__noinline int report_refusal(u64 sk)
{
	struct process p = find_process();
	struct event *e;
	u64 now, *last;

	if (!p.traced)
		return 0;
	trivet_lost();
	mark_process(p.pid, p.cgroup, MARK_LOST);
	now = bpf_ktime_get_ns();
	last = bpf_map_lookup_elem(&refusals, &p.cgroup);
	if (last && now < *last + REFUSED_INTERVAL)
		return 0;
	bpf_map_update_elem(&refusals, &p.cgroup, &now, BPF_ANY);
	e = trivet_begin(&events, sizeof(*e));
	if (!e)
		return 0;
	__builtin_memset(e, 0, sizeof(*e));
	e->time = now;
	e->kind = REFUSED;
	e->flags = is_accepted(sk) ? SERVER : 0;
	describe_process(e, &p);
	trivet_end(&events, e);
	return 0;
}

/* find_room reports whether a socket can be added to connections. in_call is set if the current
 * process is using the socket. */
__noinline int find_room(u64 sk, bool in_call)
{
	if (connection_count < ((struct bpf_map *)&connections)->max_entries)
		return true;
	if (in_call)
		report_refusal(sk);
	return false;
}

static __always_inline void add_connection(struct connection *c, u64 sk)
{
	if (!bpf_map_update_elem(&connections, &sk, c, BPF_NOEXIST))
		__sync_fetch_and_add(&connection_count, 1);
}

/* adopt_connection adds a connection whose handshake was not seen, after a call that moved the
 * given numbers of bytes. */
__noinline int adopt_connection(u64 sk, u32 sent, u32 received)
{
	struct connection c = {.offset = {MIDSTREAM, MIDSTREAM}, .plaintext_offset = {MIDSTREAM, MIDSTREAM}};

	/* No program would see the end of this one; see on_state. */
	if (read_protocol(sk) == IPPROTO_MPTCP && BPF_CORE_READ((struct sock_common *)sk, skc_state) == CLOSE)
		return 0;
	init_connection(&c, sk, is_accepted(sk) ? SERVER : 0);
	set_origin(&c, sk, sent, received);
	add_connection(&c, sk);
	return 0;
}

/* find_connection returns the connection of a stream socket, adopting it if necessary. */
static __always_inline struct connection *find_connection(u64 sk, u32 sent, u32 received)
{
	struct connection *c = bpf_map_lookup_elem(&connections, &sk);

	if (c)
		return c;
	if (!find_room(sk, true))
		return NULL;
	adopt_connection(sk, sent, received);
	find_caller(bpf_map_lookup_elem(&connections, &sk), sk, true); /* here, to save stack */
	return bpf_map_lookup_elem(&connections, &sk);
}

/* find_stream returns the connection of a call that has moved its data. */
static __always_inline struct connection *find_stream(struct call *call)
{
	u64 moved = call->size + call->following;

	return find_connection(call->sk, call->received ? 0 : moved, call->received ? moved : 0);
}

__noinline int refresh_connection(struct connection *c, u32 epoch)
{
	u8 *advice;
	u64 id;

	if (!c)
		return 0;
	id = c->id;
	advice = bpf_map_lookup_elem(&ignored, &id);
	c->ignored = advice ? *advice : 0;
	c->process = find_process();
	c->epoch = epoch;
	return 0;
}

static __always_inline void describe_connection(struct event *e, struct connection *c)
{
	e->connection = c->id;
	e->flags |= c->flags;
	__builtin_memcpy(e->peer_address, c->peer_address, sizeof(e->peer_address));
	e->peer_port = c->peer_port;
}

/* is_sampled_out decides by the low bits of a random number, so that a connection in a small
 * sample is also in every larger one. It counts the event as dropped. */
static __always_inline bool is_sampled_out(struct event *e, u32 random)
{
	if (!(random & ((1u << e->shift) - 1)))
		return false;
	trivet_lost();
	mark_process(e->pid, e->cgroup, MARK_SAMPLED);
	return true;
}

/* admit completes e, which belongs to the current process, and reports whether to emit it. time
 * is that of the event, or 0 for now. */
static __always_inline bool admit(struct event *e, struct connection *c, u64 time)
{
	u32 jiffies = bpf_jiffies64(), epoch = jiffies >> EPOCH_SHIFT;

	if (e->kind == RECEIVED && c->sequenced)
		e->age = jiffies - c->arrival;
	if (c->epoch != epoch || c->process.pid != bpf_get_current_task_btf()->tgid)
		refresh_connection(c, epoch);
	if (!describe_process(e, &c->process))
		return false;
	describe_connection(e, c);
	if (is_sampled_out(e, c->id)) {
		if (c->last_event) {
			e->kind = SAMPLED_OUT;
			e->time = bpf_ktime_get_ns();
			emit(e, 0, 0);
			/* If it returns to the sample, the decoder must start anew. */
			c->id += 1ULL << 32;
			c->last_event = 0;
		}
		return false;
	}
	e->time = time ?: bpf_ktime_get_ns();
	if (c->ignored > (e->flags & PLAINTEXT)) {
		if (e->kind == c->last_kind && e->time < c->last_event + IGNORED_INTERVAL)
			return false;
		e->flags |= IGNORED;
	}
	c->last_event = e->time;
	if (e->time / 64 % 1024 == 0) /* one event in 1,024 */
		mark_process(e->pid, e->cgroup, MARK_BUSY);
	c->last_kind = e->kind;
	return true;
}

/* report_state reports a change of a connection that the decoder knows. It may run in the
 * context of any task. */
static __always_inline void report_state(struct connection *c, enum kind kind)
{
	struct event e = {.time = bpf_ktime_get_ns(), .cgroup = c->process.cgroup, .pid = c->process.pid, .kind = kind, .error = c->error};

	if (!c->last_event)
		return;
	describe_connection(&e, c);
	if (c->tls) {
		e.flags |= PLAINTEXT;
		e.offset = c->plaintext_offset[RECEIVED];
		e.reverse = c->plaintext_offset[SENT];
	} else {
		e.offset = c->offset[RECEIVED];
		e.reverse = c->offset[SENT];
	}
	emit(&e, 0, 0);
}

/* remove_session deletes the session of c, unless that has another socket by now. */
__noinline int remove_session(struct connection *c, u64 sk)
{
	struct local key;
	struct session *s;

	if (!c || !c->session_process)
		return 0;
	key = (struct local){c->session_process, c->session};
	s = bpf_map_lookup_elem(&sessions, &key);
	if (s && (s->socket.sk == sk || !s->socket.sk))
		bpf_map_delete_elem(&sessions, &key);
	return 0;
}

static __always_inline void remove_connection(struct connection *c, u64 sk)
{
	remove_session(c, sk);
	if (!bpf_map_delete_elem(&connections, &sk))
		__sync_fetch_and_add(&connection_count, -1);
}

static __always_inline void end_connection(u64 sk, enum kind kind)
{
	struct connection *c = bpf_map_lookup_elem(&connections, &sk);

	if (!c)
		return;
	report_state(c, kind);
	remove_connection(c, sk);
}

/* report_plaintext reports size bytes of user memory that the current process has passed to or
 * received from the TLS library of a socket. The socket's own data is omitted from then on.
 * start is when the call began, or 0 for now. */
__noinline int report_plaintext(u64 sk, bool received, u64 data, u64 size, u64 start)
{
	struct transfer t = {.event = {.kind = received ? RECEIVED : SENT, .flags = PLAINTEXT}};
	struct connection *c = bpf_map_lookup_elem(&connections, &sk);
	u64 *offset;

	if (!c || !size)
		return 0;
	c->tls = true;
	offset = received ? &c->plaintext_offset[RECEIVED] : &c->plaintext_offset[SENT];
	t.event.offset = *offset;
	t.event.reverse = received ? c->plaintext_offset[SENT] : c->plaintext_offset[RECEIVED];
	if (admit(&t.event, c, start)) {
		start_transfer(&t, size);
		if (data && !(t.event.flags & IGNORED))
			emit_buffer(&t, data, size);
		end_transfer(&t);
	}
	*offset += size;
	return 0;
}

#endif
