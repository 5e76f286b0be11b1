/* SPDX-License-Identifier: GPL-2.0 */
/*
 * Reports the DNS queries that processes send over UDP, the responses that they read, and the
 * queries that get none.
 *
 * The program observes system calls instead of packets. It therefore sees each message
 * once, in the right process and before NAT, even if a firewall then drops the packet.
 */
#include "trivet/errno.h"
#include "trivet/file.h"
#include "trivet/sweep.h"
#include "trivet/syscall.h"

#define MSG_PEEK 2
#define UIO_MAXIOV 1024 /* the most messages in one call */

/* From RFC 1035, sections 2.3.4 and 4.1.1. */
#define MAX_NAME 255
#define MAX_LABEL 63
#define FLAG_RESPONSE 0x8000
#define FLAG_TC 0x0200
#define RCODE_MASK 0x000f

#define MAX_BODY 1024 /* the bytes after the header that are read; a power of two */
#define MAX_ADDRESSES 16
#define MAX_RECORDS 32
/* musl sends each attempt to all of its servers, within this time. */
#define FAN_OUT_TIME (SECOND / 10)

const volatile u32 pid = 0;
const volatile u16 port = 53;
const volatile bool responses = true;
const volatile u32 timeout_seconds = 10;

struct sock___owned {
	struct socket *sk_socket;
} KERNEL;

/* The types of the 64-bit system call ABI, with addresses as integers. */
struct iovec {
	u64 base, length;
};

struct mmsghdr {
	struct {
		u64 name;
		u32 name_length;
		u64 iov, iov_length, control, control_length;
		u32 flags;
	} header;
	u32 length;
};

enum kind { query, retry, response, unanswered };

/* From IANA's Domain Name System Parameters. */
enum record_type {
	A = 1, NS = 2, CNAME = 5, SOA = 6, PTR = 12, MX = 15, TXT = 16, AAAA = 28, SRV = 33,
	NAPTR = 35, DS = 43, DNSKEY = 48, TLSA = 52, SVCB = 64, HTTPS = 65, ANY = 255, CAA = 257,
};

enum rcode { NO_RCODE = -1, NOERROR, FORMERR, SERVFAIL, NXDOMAIN, NOTIMP, REFUSED };

struct message {
	__be16 id, flags, questions, answers, authorities, additional;
	u8 body[MAX_BODY + 32]; /* with room for a record that is cut off */
};

struct event {
	trivet_time time;
	trivet_cgroup cgroup;
	trivet_pid pid;
	char command[TASK_COMM_LEN];
	trivet_ip server;
	u16 id;
	enum kind kind;
	enum record_type type;
	enum rcode rcode;
	enum error error;
	s32 answers;
	u32 attempts;
	u32 addresses_size;
	trivet_duration latency;
	bool needs_tcp;
	bool truncated;
	char name[MAX_NAME + 1] __attribute__((aligned(8)));
	u8 addresses[MAX_ADDRESSES * sizeof(trivet_ip)];
};

#define SIZE_WITHOUT_ADDRESSES __builtin_offsetof(struct event, addresses)

TRIVET_EVENTS(events, 1 << 21);
TRIVET_ROW(struct event);

/* A lookup is a question that a process has asked once or more, and that has no answer yet. */
struct lookup {
	u64 first, last; /* the times of attempts */
	u64 waiting;     /* when the socket was last seen open */
	u64 sk, inode;   /* the socket of the last attempt */
	bool abandoned;  /* a sweep has found it closed */
	/* The row of the last attempt, without room for addresses. */
	u8 event[SIZE_WITHOUT_ADDRESSES] __attribute__((aligned(8)));
};

struct workspace {
	struct event event;
	struct lookup lookup;
	struct message message __attribute__((aligned(8)));
};

SCRATCH(scratch, struct workspace)

/* The key has no socket, because a resolver may use one for each server. */
struct transaction {
	u64 name_hash;
	u32 pid;
	u16 type;
	u16 id;
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 16384);
	__type(key, struct transaction);
	__type(value, struct lookup);
} pending SEC(".maps");

/* The ID of the oldest pending lookup of each question, under the ID 0. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 16384);
	__type(key, struct transaction);
	__type(value, u16);
} oldest SEC(".maps");

/* socket_inode tells a socket from a later one at its address. It is 0 for a closed one. */
static __always_inline u64 socket_inode(u64 sk)
{
	return BPF_CORE_READ((struct sock___owned *)sk, sk_socket, file, f_inode, i_ino);
}

static __always_inline bool is_open(struct lookup *l)
{
	return socket_inode(l->sk) == l->inode;
}

/* read_peer copies the IP address of the other end and returns its port, or 0 if it is
 * unknown. address is the call's struct sockaddr, or 0 if the call has none. */
static __always_inline u16 read_peer(trivet_ip to, struct sock_common *sk, u64 address)
{
	if (address)
		return read_socket_address(to, address);
	read_remote_ip(to, sk);
	return remote_port(sk);
}

/*
 * The functions without "static" are verified once instead of at every call and on every
 * path. Their arguments have to be integers.
 */

/* join_labels turns the question's name into a C string with a dot before each label. It
 * returns the length of the string, or -1 if the name is malformed or exceeds size. */
__noinline int join_labels(u64 size)
{
	struct workspace *w = scratch();
	u64 at = 0;

	for (int i = 0; w && i <= MAX_NAME / 2 && at < MAX_NAME; i++) {
		u8 *length = &w->message.body[at];

		if (at >= size || *length > MAX_LABEL) {
			*length = 0;
			break;
		}
		if (!*length)
			return at;
		at += *length + 1;
		*length = '.';
		barrier_var(at);
	}
	return -1;
}

/* decode_question sets the name and type from the size bytes that follow the header. It returns
 * the offset of the first record, or 0 if the question is incomplete. */
static __always_inline u64 decode_question(struct event *e, struct message *m, u64 size)
{
	long end = join_labels(m->questions ? size : 0), copied = 0;

	__builtin_memset(e->name, 0, sizeof(e->name)); /* all of it is hashed */
	e->name[0] = end ? 0 : '.';                    /* the root has no labels */
	if (m->body[0])
		copied = bpf_probe_read_kernel_str(e->name, sizeof(e->name), m->body + 1);
	e->type = 0;
	e->truncated = true;
	barrier_var(end);
	if (end < 0 || end >= MAX_NAME || (u64)end + 3 > size)
		return 0;
	e->type = m->body[end + 1] << 8 | m->body[end + 2];
	e->truncated = copied != end; /* a label contains a NUL */
	return end + 5;
}

/* skip_label returns the offset after a label, which is negated if that ends the name. */
__noinline int skip_label(u64 at)
{
	struct workspace *w = scratch();
	u8 length = w ? w->message.body[at % MAX_BODY] : 0;

	if (length > MAX_LABEL) /* a pointer to another name */
		return -(at + 2);
	return length ? at + 1 + length : -(at + 1);
}

/* decode_record adds the address of the record at an offset. It returns the offset of the next
 * record, or 0 if this one exceeds size or the room for addresses. */
__noinline int decode_record(int at, u64 size)
{
	struct workspace *w = scratch();
	struct record {
		__be16 type, class, ttl[2], length;
		u8 data[];
	} __attribute__((packed)) *r;
	u64 start, used, length;
	bool ipv4, ipv6;

	for (int i = 0; i <= MAX_NAME / 2 && at > 0; i++)
		at = skip_label(at);
	start = (u32)-at;
	barrier_var(start);
	if (!w || start >= MAX_BODY)
		return 0;
	r = (void *)w->message.body + start;
	length = bpf_ntohs(r->length);
	if (start + sizeof(*r) + length > size)
		return 0;
	ipv4 = r->type == bpf_htons(A) && length == 4;
	ipv6 = r->type == bpf_htons(AAAA) && length == sizeof(trivet_ip);
	if (ipv4 || ipv6) {
		used = w->event.addresses_size;
		barrier_var(used);
		if (used > sizeof(w->event.addresses) - sizeof(trivet_ip))
			return 0;
		if (ipv4)
			set_ipv4(w->event.addresses + used, *(__be32 *)r->data);
		else
			__builtin_memcpy(w->event.addresses + used, r->data, sizeof(trivet_ip));
		w->event.addresses_size += sizeof(trivet_ip);
	}
	return start + sizeof(*r) + length;
}

/* decode_answers reports whether it has found the addresses of all count records. */
__noinline int decode_answers(int at, u64 size, u32 count)
{
	for (int i = 0; i < MAX_RECORDS && i < count && at; i++)
		at = decode_record(at, size);
	return !count || (at && count <= MAX_RECORDS);
}

static __always_inline struct transaction identify(struct event *e)
{
	struct transaction t = {.pid = e->pid, .type = e->type, .id = e->id};

	for (int i = 0; i < sizeof(e->name) / sizeof(u64); i++) {
		t.name_hash = (t.name_hash ^ ((u64 *)e->name)[i]) * 0x9e3779b97f4a7c15; /* 2^64 over the golden ratio */
		t.name_hash ^= t.name_hash >> 32;
	}
	return t;
}

/* find_earlier returns the lookup that a query repeats, and changes t to its key. Most resolvers
 * keep the ID. That of Go closes its socket, and then asks with a new ID. */
static __always_inline struct lookup *find_earlier(struct transaction *t)
{
	struct lookup *l = bpf_map_lookup_elem(&pending, t);
	struct transaction question = *t;
	u16 id = t->id, *previous;

	if (l)
		return l;
	question.id = 0;
	previous = bpf_map_lookup_elem(&oldest, &question);
	if (previous) {
		t->id = *previous;
		l = bpf_map_lookup_elem(&pending, t);
	}
	if (l && is_open(l))
		return NULL; /* another thread waits for the same name */
	bpf_map_update_elem(&oldest, &question, &id, BPF_ANY);
	return l;
}

/* track_query counts the query in the workspace as an attempt of its lookup. */
__noinline int track_query(u64 sk)
{
	struct workspace *w = scratch();
	struct lookup *l, *earlier;
	struct transaction t;
	struct event *e;

	if (!w)
		return 0;
	e = &w->event;
	l = &w->lookup;
	t = identify(e);
	earlier = find_earlier(&t);
	l->first = l->last = l->waiting = e->time;
	l->sk = sk;
	l->inode = socket_inode(sk);
	l->abandoned = false;
	e->attempts = 1;
	if (earlier) {
		struct event *previous = (void *)earlier->event;
		u32 *a = (u32 *)e->server, *b = (u32 *)previous->server;
		bool other_server = (a[0] ^ b[0]) | (a[1] ^ b[1]) | (a[2] ^ b[2]) | (a[3] ^ b[3]);
		bool fans_out = other_server && earlier->inode == l->inode && e->time - earlier->last < FAN_OUT_TIME;

		l->first = earlier->first;
		e->attempts = previous->attempts + !fans_out;
		bpf_map_delete_elem(&pending, &t);
	}
	e->kind = e->attempts > 1 ? retry : query;
	t.id = e->id;
	bpf_probe_read_kernel(l->event, sizeof(l->event), e);
	if (bpf_map_update_elem(&pending, &t, l, BPF_ANY))
		trivet_lost();
	return 0;
}

/* track_response ends the lookup that the response in the workspace answers, and reports whether
 * there is one. */
__noinline int track_response(bool knows_server)
{
	struct workspace *w = scratch();
	struct event *e, *asked;
	struct transaction t;
	struct lookup *l;

	if (!w)
		return false;
	e = &w->event;
	t = identify(e);
	l = bpf_map_lookup_elem(&pending, &t);
	if (!l)
		return false;
	asked = (void *)l->event;
	e->attempts = asked->attempts;
	e->latency = l->first < e->time ? e->time - l->first : 0;
	if (!knows_server)
		__builtin_memcpy(e->server, asked->server, sizeof(e->server));
	bpf_map_delete_elem(&pending, &t);
	return true;
}

/* expire reports a lookup that its process has given up, or that has waited for too long. */
static long expire(void *map, struct transaction *t, struct lookup *l, u64 *now)
{
	bool overdue = (s64)(*now - l->last) > (s64)(timeout_seconds * SECOND);
	struct event *e;

	if (is_open(l)) {
		l->waiting = *now;
		if (!overdue)
			return 0;
	} else if (!l->abandoned) {
		l->abandoned = true; /* another attempt may be about to start */
		return 0;
	}
	e = trivet_begin(&events, SIZE_WITHOUT_ADDRESSES);
	if (e) {
		bpf_probe_read_kernel(e, SIZE_WITHOUT_ADDRESSES, l->event);
		e->time = *now;
		e->kind = unanswered;
		e->latency = l->waiting > l->first ? l->waiting - l->first : 0;
		trivet_end(&events, e);
	}
	bpf_map_delete_elem(map, t);
	return 0;
}

SWEEP(on_sweep, pending, expire)

/* report_buffer reports the size bytes at data if they are a DNS message of the given kind. */
__noinline int report_buffer(enum kind kind, u64 sk, u64 address, u64 data, u64 size)
{
	const u64 header_size = offsetof(struct message, body);
	struct workspace *w = scratch();
	u16 flags, peer_port;
	struct message *m;
	struct event *e;
	u64 records;

	if (!w)
		return 0;
	e = &w->event;
	m = &w->message;
	/* A process need not ask who sent a datagram. It then counts if it answers a lookup. */
	peer_port = read_peer(e->server, (void *)sk, address);
	if (peer_port != port && (peer_port || kind == query))
		return 0;
	__builtin_memset(m, 0, header_size + MAX_NAME + 5);
	if (size > header_size + MAX_BODY)
		size = header_size + MAX_BODY;
	if (size < header_size || bpf_probe_read_user(m, size, (void *)data)) {
		if (peer_port)
			trivet_lost();
		return 0;
	}
	flags = bpf_ntohs(m->flags);
	if (kind != (flags & FLAG_RESPONSE ? response : query))
		return 0;
	e->time = bpf_ktime_get_ns();
	e->cgroup = bpf_get_current_cgroup_id();
	e->pid = current_pid();
	read_current_command(e->command);
	e->kind = kind;
	e->id = bpf_ntohs(m->id);
	e->rcode = kind == response ? flags & RCODE_MASK : NO_RCODE;
	e->answers = kind == response ? bpf_ntohs(m->answers) : -1;
	e->needs_tcp = flags & FLAG_TC;
	e->attempts = e->latency = e->addresses_size = 0;
	records = decode_question(e, m, size - header_size);
	if (kind == query) {
		track_query(sk);
		trivet_output(&events, e, SIZE_WITHOUT_ADDRESSES);
		return 0;
	}
	if ((!track_response(peer_port) && !peer_port) || !responses)
		return 0;
	if (!decode_answers(records, size - header_size, e->answers))
		e->truncated = true;
	trivet_output(&events, e, sizeof(*e));
	return 0;
}

/* report_vector reports the part of a message that is in the first struct iovec. */
static __always_inline int report_vector(enum kind kind, u64 sk, u64 address, u64 vector, u64 size)
{
	struct iovec first;

	bpf_probe_read_user(&first, sizeof(first), (void *)vector);
	return report_buffer(kind, sk, address, first.base, size < first.length ? size : first.length);
}

/* report_message reports the struct msghdr at header, or the struct mmsghdr if size is 0. */
__noinline int report_message(enum kind kind, u64 sk, u64 header, u64 size)
{
	struct mmsghdr m = {.length = size};

	bpf_probe_read_user(&m, size ? sizeof(m.header) : sizeof(m), (void *)header);
	return report_vector(kind, sk, m.header.name_length ? m.header.name : 0, m.header.iov, m.length);
}

/* The form of a call's arguments. Each form has a sending and a receiving call. */
enum form { OTHER, BUFFER, VECTOR, ADDRESSED, MESSAGE, MESSAGES };

static __always_inline enum form identify_call(int number, enum kind *kind)
{
#define MATCH(form, send, receive)                             \
	if (number == (send) || number == (receive)) {         \
		*kind = number == (send) ? query : response;   \
		return form;                                   \
	}
	MATCH(BUFFER, SYSCALL(1, 64), SYSCALL(0, 63))         /* write, read */
	MATCH(VECTOR, SYSCALL(20, 66), SYSCALL(19, 65))       /* writev, readv */
	MATCH(ADDRESSED, SYSCALL(44, 206), SYSCALL(45, 207))  /* sendto, recvfrom */
	MATCH(MESSAGE, SYSCALL(46, 211), SYSCALL(47, 212))    /* sendmsg, recvmsg */
	MATCH(MESSAGES, SYSCALL(307, 269), SYSCALL(299, 243)) /* sendmmsg, recvmmsg */
	return OTHER;
}

__noinline int report_messages(enum kind kind, u64 sk, u64 headers, u64 count)
{
	for (u64 i = 0; i < UIO_MAXIOV && i < count; i++)
		report_message(kind, sk, headers + i * sizeof(struct mmsghdr), 0);
	return 0;
}

SEC("tp_btf/sys_exit")
int BPF_PROG(on_return, void *regs, long result)
{
	enum kind kind = query;
	enum form form = identify_call(syscall_number(regs), &kind);
	/* A query that a firewall or a missing route stops is an attempt too. */
	bool refused = kind == query && result < 0 && result != -EAGAIN && result != -EFAULT && result != -ERESTARTSYS;
	struct syscall_args a;
	struct workspace *w;
	u64 sk, flags;

	if (form == OTHER || (result <= 0 && !refused) || (pid && pid != current_pid()) || is_32bit_syscall(regs))
		return 0;
	if (skips_current())
		return 0;
	read_syscall_args(&a, regs);
	sk = (u64)find_socket(find_file(a.arg[0]), SOCK_DGRAM, IPPROTO_UDP);
	flags = form == MESSAGE ? a.arg[2] : form == ADDRESSED || form == MESSAGES ? a.arg[3] : 0;
	if (!sk || (kind == response && flags & MSG_PEEK))
		return 0;
	w = scratch();
	if (!w)
		return 0;
	w->event.error = refused ? -result : 0;
	/* As a size, a negative result exceeds the buffer, whose length then applies. */
	if (form == MESSAGES && !refused)
		report_messages(kind, sk, a.arg[1], result);
	else if (form == MESSAGE || form == MESSAGES)
		report_message(kind, sk, a.arg[1], result);
	else if (form == VECTOR)
		report_vector(kind, sk, 0, a.arg[1], result);
	else /* With MSG_TRUNC, the result may exceed the buffer. */
		report_buffer(kind, sk, form == ADDRESSED ? a.arg[4] : 0, a.arg[1],
			      (u64)result < a.arg[2] ? result : a.arg[2]);
	return 0;
}

char LICENSE[] SEC("license") = "GPL";
