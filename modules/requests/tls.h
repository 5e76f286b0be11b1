/* SPDX-License-Identifier: GPL-2.0 */
/*
 * The plaintext of OpenSSL and of Go's crypto/tls.
 *
 * A probe sees a session, which is an SSL or a tls.Conn, and must find its socket. Both
 * libraries let the application supply the transport, so no field holds a descriptor. Instead:
 *
 *  1. An SSL contains the random number of a ClientHello that has passed through the socket.
 *     This also works for Node and Python's asyncio, which make the system calls themselves.
 *  2. A thread or goroutine moves a TLS record through the socket during a call of the library.
 *  3. On a connection whose handshake was missed, a thread reads from only that socket and then
 *     gets plaintext, or passes plaintext and then writes a record of the matching size.
 *
 * A socket without a session keeps reporting its ciphertext, which counts as undecoded.
 */
#ifndef REQUESTS_TLS_H
#define REQUESTS_TLS_H

#include "call.h"
#include "connection.h"

/* From RFC 8446, sections 4 and 5.1. */
enum { CHANGE_CIPHER_SPEC = 20, HANDSHAKE = 22, APPLICATION_DATA = 23, CLIENT_HELLO = 1, TLS_MAJOR = 3 };
#define HELLO_RANDOM 11 /* the offset of the random number in the first record */
#define MAX_RECORD (16 << 10)
#define MAX_OVERHEAD 96 /* of a record's header, IV, MAC and padding */

/* OpenSSL 3 has the client's random number in this range of an SSL, depending on the release. */
#define SSL_RANDOM_FIRST 0x100
#define SSL_RANDOM_LAST 0x200
/* OpenSSL 1.1.1 has it in a struct of its own: ssl->s3->client_random. */
#define SSL_S3 0xa8
#define S3_RANDOM 0xb8

struct pt_regs___user_amd64 {
	unsigned long ax, bx, cx, di, si, sp, r14;
} KERNEL;

struct pt_regs___user_aarch64 {
	u64 regs[31];
	u64 sp;
} KERNEL;

/* The registers in the calling conventions of C and of Go; see Go's abi-internal.md. */
#define REGISTER(amd64, arm64)                                                                         \
	({                                                                                             \
		void *regs = current_registers();                                                      \
		u64 value;                                                                             \
                                                                                                       \
		if (is_amd64()) {                                                                      \
			value = ((struct pt_regs___user_amd64 *)regs)->amd64;                          \
			barrier_var(value); /* keeps the two relocated loads apart */                  \
		} else {                                                                               \
			value = ((struct pt_regs___user_aarch64 *)regs)->arm64;                        \
		}                                                                                      \
		value;                                                                                 \
	})
#define STACK_POINTER REGISTER(sp, sp)
#define RESULT REGISTER(ax, regs[0])
#define C_ARG1 REGISTER(di, regs[0])
#define C_ARG2 REGISTER(si, regs[1])
#define C_ARG4 REGISTER(cx, regs[3])
#define GO_ARG1 REGISTER(ax, regs[0])
#define GO_ARG2 REGISTER(bx, regs[1])
#define GO_ARG3 REGISTER(cx, regs[2])
#define GOROUTINE REGISTER(r14, regs[28])

struct task_struct___start {
	u64 start_time;
} KERNEL;

/* identify_process adds the start time to a PID, which has 22 bits. A connection can outlive
 * the process that had its session, and any pod may get that PID next. */
static __always_inline u64 identify_process(struct task_struct *task)
{
	return ((struct task_struct___start *)task->group_leader)->start_time << 22 | task->tgid;
}

static __always_inline u64 current_process(void)
{
	return identify_process(bpf_get_current_task_btf());
}

#define LOCAL(id) (&(struct local){current_process(), id})

struct hello {
	u64 process;
	u32 random[8];
};

/* A process may have both ends of a connection. */
struct hello_sockets {
	struct socket_ref sent, received;
};

/* A clue is what a thread or goroutine last did with a socket that has no session, or with a
 * session that has no socket. */
struct clue {
	enum { SOCKET_READ, SOCKETS_READ, SOCKET_WRITTEN, SESSION_ENTERED, SESSION_WRITTEN, SESSIONS_WRITTEN } kind;
	bool hello; /* as in struct connection */
	u64 time;   /* 0 if there is no clue */
	union {
		struct socket_ref socket;
		struct {
			u64 session, data, size; /* with the plaintext that is yet to be reported */
		};
	};
};

/* An ssl_call holds the arguments of SSL_read and its relatives until they return. */
struct ssl_call {
	u64 ssl, data, size_at, time;
	u32 reports; /* as in struct session */
};

/* A thread has storage of its own, which no other process can evict. */
struct thread {
	struct clue clue;
	struct ssl_call call; /* the latest one */
	u64 frame;            /* its ssl_frame, or 0 once it has returned */
};

struct {
	__uint(type, BPF_MAP_TYPE_TASK_STORAGE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, int);
	__type(value, struct thread);
} threads SEC(".maps");

#define LRU(name, key_type, value_type, entries)     \
	struct {                                     \
		__uint(type, BPF_MAP_TYPE_LRU_HASH); \
		__uint(max_entries, entries);        \
		__type(key, key_type);               \
		__type(value, value_type);           \
	} name SEC(".maps")

/* These entries matter only until a session has its socket. fresh lists the sessions that are
 * newer than the probes, which have therefore missed nothing. clues has those of goroutines. */
LRU(fresh, struct local, bool, 16384);
LRU(hellos, struct hello, struct hello_sockets, 16384);
LRU(clues, struct local, struct clue, 16384);
/* ssl_calls has the calls that a thread has left for another, as in a callback, by ssl_frame. */
LRU(ssl_calls, struct local, struct ssl_call, 16384);

static __always_inline u64 read_word(u64 address)
{
	u64 word;

	bpf_probe_read_user(&word, sizeof(word), (void *)address);
	return word;
}

/* find_goroutine returns the current goroutine, or 0 in other code. A runtime.g starts with
 * the bounds of its stack. */
static __always_inline u64 find_goroutine(void)
{
	const u64 max_stack = 1 << 30;
	u64 g = GOROUTINE, sp = STACK_POINTER, stack[2];

	bpf_probe_read_user(stack, sizeof(stack), (void *)g);
	return stack[0] <= sp && sp < stack[1] && stack[1] - stack[0] <= max_stack ? g : 0;
}

static __always_inline struct thread *current_thread(void)
{
	return bpf_task_storage_get(&threads, bpf_get_current_task_btf(), NULL, BPF_LOCAL_STORAGE_GET_F_CREATE);
}

/* find_clue returns the clue of the goroutine g or, if g is 0, of the current thread. */
static __always_inline struct clue *find_clue(u64 g)
{
	struct thread *t;

	if (g)
		return bpf_map_lookup_elem(&clues, LOCAL(g));
	t = current_thread();
	return t && t->clue.time ? &t->clue : NULL;
}

/* set_clue must be inlined: Linux 6.1 takes no argument of a global function as a map's value. */
static __always_inline void set_clue(u64 g, struct clue *clue)
{
	struct thread *t = g ? NULL : current_thread();

	if (g)
		bpf_map_update_elem(&clues, LOCAL(g), clue, BPF_ANY);
	else if (t)
		t->clue = *clue;
}

/* remove_clue removes a result of find_clue. */
static __always_inline void remove_clue(u64 g, struct clue *clue)
{
	if (g)
		bpf_map_delete_elem(&clues, LOCAL(g));
	else
		clue->time = 0;
}

/* follow returns the connection of s, or NULL if it has ended. Sampling changes the high half of an ID. */
static __always_inline struct connection *follow(struct socket_ref *s)
{
	u64 sk = s->sk;
	struct connection *c = bpf_map_lookup_elem(&connections, &sk);

	return c && (u32)c->id == s->id ? c : NULL;
}

/* is_vacant reports whether s is open, and no session of this process has it. A child
 * may inherit a socket together with its session. */
static __always_inline bool is_vacant(struct socket_ref *s)
{
	struct connection *c = follow(s);

	return c && c->session_process != current_process();
}

/* find_session returns the session at an address if its socket is known. */
static __always_inline struct session *find_session(u64 address)
{
	struct session *s = bpf_map_lookup_elem(&sessions, LOCAL(address));

	return s && follow(&s->socket) ? s : NULL;
}

static __always_inline void start_session(u64 address)
{
	struct local key = *LOCAL(address);
	struct session *earlier = bpf_map_lookup_elem(&sessions, &key);

	if (earlier) /* It stays until its connection ends, or that would look like an orphan. */
		*earlier = (struct session){};
	bpf_map_update_elem(&fresh, &key, &(bool){true}, BPF_ANY);
}

/* is_fresh also knows the sessions that a server has started before it forked. */
static __always_inline bool is_fresh(u64 address)
{
	struct local key = *LOCAL(address);

	if (bpf_map_lookup_elem(&fresh, &key))
		return true;
	key.process = identify_process(bpf_get_current_task_btf()->real_parent);
	return bpf_map_lookup_elem(&fresh, &key);
}

/* pair gives a socket to the session at an address, unless another session has it. */
__noinline int pair(u64 address, u64 sk, u32 id)
{
	struct session s = {{sk, id}};
	struct connection *c = follow(&s.socket);
	struct event e = {.kind = SENT, .flags = PLAINTEXT};

	if (!c || c->session_process == current_process() || bpf_map_update_elem(&sessions, LOCAL(address), &s, BPF_ANY))
		return 0;
	remove_session(c, sk); /* of another process */
	if (!c->session_process && !is_fresh(address))
		c->plaintext_offset[SENT] = c->plaintext_offset[RECEIVED] = MIDSTREAM;
	c->session = address;
	c->session_process = current_process();
	/* An empty event keeps the handshake of an idle connection from counting as undecoded. */
	e.offset = c->plaintext_offset[SENT];
	if (admit(&e, c, 0))
		emit(&e, 0, 0);
	return 0;
}

/* note_hello records the random number of the ClientHello at data. */
__noinline int note_hello(u64 data, u64 sk, u32 id, bool received)
{
	struct hello key = {current_process()};
	struct hello_sockets none = {}, *sockets;
	struct socket_ref *s;

	bpf_probe_read_user(key.random, sizeof(key.random), (void *)data + HELLO_RANDOM);
	/* The client chooses the number, and must not imitate the other fields of an SSL. */
	for (int i = 0; i < 8; i++)
		if (!key.random[i])
			return 0;
	bpf_map_update_elem(&hellos, &key, &none, BPF_NOEXIST);
	sockets = bpf_map_lookup_elem(&hellos, &key);
	if (!sockets)
		return 0;
	s = received ? &sockets->received : &sockets->sent;
	if (!s->sk)
		*s = (struct socket_ref){sk, id};
	return 0;
}

/* pair_by_hello reports whether the random number of a ClientHello is at an address. If so,
 * it pairs ssl with the socket. */
__noinline int pair_by_hello(u64 ssl, u64 address)
{
	struct hello key = {current_process()};
	struct hello_sockets *sockets;
	struct socket_ref *s;

	bpf_probe_read_user(key.random, sizeof(key.random), (void *)address);
	sockets = key.random[0] ? bpf_map_lookup_elem(&hellos, &key) : NULL;
	if (!sockets)
		return false;
	s = is_vacant(&sockets->sent) ? &sockets->sent : &sockets->received;
	if (s == &sockets->sent && is_vacant(&sockets->received)) {
		/* The process talks to itself. The end that has just been read is being served. */
		struct clue *clue = find_clue(0);

		if (!clue || clue->kind > SOCKETS_READ)
			return true;
		if (clue->socket.sk != s->sk)
			s = &sockets->received;
		if (clue->socket.sk != s->sk)
			return true;
	}
	pair(ssl, s->sk, s->id);
	return true;
}

/* fits_record reports whether size bytes on a socket can be the given bytes of plaintext. */
static __always_inline bool fits_record(u64 size, u64 plaintext)
{
	return size > plaintext && size - plaintext <= MAX_OVERHEAD * (1 + plaintext / MAX_RECORD);
}

/* drop_orphan forgets a connection whose session was evicted, as from a map that is too small,
 * and reports whether it did. Neither its plaintext nor its ciphertext would be reported again.
 * It returns as one that is older than the module. */
__noinline int drop_orphan(struct connection *c, u64 sk)
{
	if (!c || !c->session_process || bpf_map_lookup_elem(&sessions, (&(struct local){c->session_process, c->session})))
		return false;
	if (c->last_event) {
		trivet_lost();
		mark_process(c->process.pid, c->process.cgroup, MARK_LOST);
	}
	end_connection(sk, LOST);
	return true;
}

static __always_inline bool is_record_type(u8 type)
{
	return type >= CHANGE_CIPHER_SPEC && type <= APPLICATION_DATA;
}

/* note_record looks at a transfer on a stream socket, and may give the socket a session. */
__noinline int note_record(struct call *call)
{
	struct clue next = {}, *last;
	struct connection *c;
	struct iovec first;
	u64 g;
	u8 head[6];

	if (!call)
		return 0;
	if (!call->data) {
		/* A session can use sendfile only if the kernel encrypts for it. */
		c = call->form == SENDFILE ? find_stream(call) : NULL;
		return c && c->tls ? report_plaintext(call->sk, false, 0, call->size, 0) : 0;
	}
	first = read_buffer(call, 0);
	bpf_probe_read_user(head, sizeof(head), (void *)first.base);
	if (call->size < 2 || !is_record_type(head[0]) || head[1] != TLS_MAJOR)
		return 0;
	c = find_stream(call);
	if (drop_orphan(c, call->sk))
		c = find_stream(call);
	if (!c)
		return 0;
	c->records = true;
	g = find_goroutine();
	last = find_clue(g);
	if (last && last->kind >= SESSION_ENTERED) {
		bool follows_write = last->kind == SESSION_WRITTEN && !call->received && !c->hello && fits_record(call->size, last->size);
		struct session *s;

		if (last->kind == SESSION_ENTERED || follows_write)
			pair(last->session, call->sk, c->id);
		s = last->size ? find_session(last->session) : NULL;
		if (s && s->socket.sk == call->sk && (last->kind == SESSION_ENTERED || follows_write))
			report_plaintext(call->sk, false, last->data, last->size, last->time);
		remove_clue(g, last);
		last = NULL;
	}
	if (c->session_process == current_process())
		return 0;

	if (!c->hello && head[0] == HANDSHAKE && head[5] == CLIENT_HELLO && min(call->size, first.length) >= HELLO_RANDOM + 32) {
		note_hello(first.base, call->sk, c->id, call->received);
		c->hello = true;
	}
	next.kind = call->received ? SOCKET_READ : SOCKET_WRITTEN;
	if (call->received && last && last->kind <= SOCKETS_READ && !last->hello && last->socket.sk != call->sk)
		next.kind = SOCKETS_READ;
	next.hello = c->hello;
	next.time = bpf_ktime_get_ns();
	next.socket = (struct socket_ref){call->sk, c->id};
	set_clue(g, &next);
	return 0;
}

/* ssl_frame identifies the current call of OpenSSL. A return probe runs before or after amd64
 * has popped the return address, which is the upper half of 16 aligned bytes. */
static __always_inline u64 ssl_frame(void)
{
	return (STACK_POINTER - sizeof(u64)) & ~15ULL;
}

SEC("uprobe")
int on_ssl_call(void *ctx)
{
	struct ssl_call call = {.ssl = C_ARG1, .data = C_ARG2, .size_at = C_ARG4, .time = bpf_ktime_get_ns()};
	struct session *s = find_session(call.ssl);
	struct thread *t;
	u64 frame;

	if (s)
		call.reports = s->reports;
	else if (!pair_by_hello(call.ssl, read_word(call.ssl + SSL_S3) + S3_RANDOM))
		for (u64 at = SSL_RANDOM_FIRST; at <= SSL_RANDOM_LAST && !pair_by_hello(call.ssl, call.ssl + at); at += 4)
			;
	t = current_thread();
	frame = ssl_frame();
	if (!t) {
		bpf_map_update_elem(&ssl_calls, LOCAL(frame), &call, BPF_ANY);
		return 0;
	}
	if (t->frame && t->frame != frame)
		bpf_map_update_elem(&ssl_calls, LOCAL(t->frame), &t->call, BPF_ANY);
	t->call = call;
	t->frame = frame;
	return 0;
}

/* pair_by_clue looks for the socket of an SSL after a call that moved size bytes. */
__noinline int pair_by_clue(struct ssl_call *call, bool received, u64 size)
{
	struct clue *last = find_clue(0);
	struct clue next = {.kind = SESSION_WRITTEN};

	if (!call)
		return 0;
	if (last && last->kind <= SOCKET_WRITTEN) {
		bool during_call = last->time >= call->time;
		bool before_read = received && size && last->kind == SOCKET_READ && !last->hello;

		if (during_call || before_read)
			pair(call->ssl, last->socket.sk, last->socket.id);
		remove_clue(0, last);
		last = NULL;
	}
	if (received || !size || find_session(call->ssl))
		return 0;
	/* Node and asyncio write the record next, while they still hold the plaintext. */
	if (last)
		next.kind = SESSIONS_WRITTEN;
	next.time = call->time;
	next.session = call->ssl;
	next.data = call->data;
	next.size = size;
	set_clue(0, &next);
	return 0;
}

/* take_ssl_call removes the record of the call that is returning, and reports whether it has one. */
static __always_inline bool take_ssl_call(struct ssl_call *call)
{
	struct thread *t = current_thread();
	struct local key = *LOCAL(ssl_frame());
	struct ssl_call *saved;

	if (t && t->frame == key.id) {
		*call = t->call;
		t->frame = 0;
		return true;
	}
	saved = bpf_map_lookup_elem(&ssl_calls, &key);
	if (!saved)
		return false;
	*call = *saved;
	bpf_map_delete_elem(&ssl_calls, &key);
	return true;
}

/* end_ssl_call reports the plaintext of a call. The _ex functions return 1 for success, and
 * store the size. */
static __always_inline int end_ssl_call(bool received, bool ex)
{
	struct ssl_call call;
	int result = RESULT;
	struct session *s;
	u64 size = 0;

	if (!take_ssl_call(&call))
		return 0;
	if (result > 0)
		size = ex ? read_word(call.size_at) : result;
	s = find_session(call.ssl);
	if (!s) {
		pair_by_clue(&call, received, size);
		s = find_session(call.ssl);
	}
	/* In LibreSSL and AWS-LC, an _ex function calls the plain one. */
	if (!s || !size || (ex && s->reports != call.reports))
		return 0;
	s->reports += !ex;
	report_plaintext(s->socket.sk, received, call.data, size, received ? 0 : call.time);
	return 0;
}

SEC("uretprobe")
int on_ssl_read(void *ctx)
{
	return end_ssl_call(true, false);
}

SEC("uretprobe")
int on_ssl_read_ex(void *ctx)
{
	return end_ssl_call(true, true);
}

SEC("uretprobe")
int on_ssl_write(void *ctx)
{
	return end_ssl_call(false, false);
}

SEC("uretprobe")
int on_ssl_write_ex(void *ctx)
{
	return end_ssl_call(false, true);
}

/* An SSL may get the address of an earlier one whose socket still lingers. */
SEC("uretprobe")
int on_ssl_new(void *ctx)
{
	start_session(RESULT);
	return 0;
}

/* await_socket gives a tls.Conn the socket that the goroutine moves its next record through. */
static __always_inline void await_socket(u64 g, u64 conn, u64 data, u64 size)
{
	struct clue next = {.kind = SESSION_ENTERED};

	next.time = bpf_ktime_get_ns();
	next.session = conn;
	next.data = data;
	next.size = size;
	set_clue(g, &next);
}

/* The first request often arrives with the handshake, and Read then makes no system call. */
SEC("uprobe")
int on_go_handshake(void *ctx)
{
	u64 g = find_goroutine(), conn = GO_ARG1;
	struct clue *last = g ? find_clue(g) : NULL;
	bool within_write = last && last->kind == SESSION_ENTERED && last->session == conn;

	if (!find_session(conn)) /* or else this is a renegotiation */
		start_session(conn);
	if (g && !within_write)
		await_socket(g, conn, 0, 0);
	return 0;
}

/* Write sends everything or breaks the connection. By the time it returns, another goroutine may
 * have read the response. */
SEC("uprobe")
int on_go_write(void *ctx)
{
	u64 g = find_goroutine(), conn = GO_ARG1, data = GO_ARG2, size = GO_ARG3;
	struct session *s = find_session(conn);

	if (s)
		report_plaintext(s->socket.sk, false, data, size, 0);
	else if (g && size)
		await_socket(g, conn, data, size);
	return 0;
}

/*
 * on_go_read runs at the RET instructions of Read, and needs no probe at its start, which an idle
 * connection has passed long ago. Read keeps its arguments in the slots that its caller has
 * reserved above the return address, where the runtime adjusts them if it moves the stack.
 */
SEC("uretprobe")
int on_go_read(void *ctx)
{
	struct {
		u64 conn, data, length;
	} args;
	u64 g = find_goroutine(), size = RESULT;
	struct session *s;

	bpf_probe_read_user(&args, sizeof(args), (void *)STACK_POINTER + sizeof(u64));
	if (!g || !size || size > args.length)
		return 0;
	s = find_session(args.conn);
	if (!s) {
		struct clue *last = find_clue(g);

		if (last && last->kind <= SOCKETS_READ)
			pair(args.conn, last->socket.sk, last->socket.id);
		s = find_session(args.conn);
	}
	if (s)
		report_plaintext(s->socket.sk, true, args.data, size, 0);
	return 0;
}

#endif
