/* SPDX-License-Identifier: GPL-2.0 */
/* The events that the decoder reads. node/module/instance/requests_event.go has the same layout. */
#ifndef REQUESTS_EVENT_H
#define REQUESTS_EVENT_H

#include "trivet/task.h"

#include "call.h"

/* MAX_CAPTURE limits the bytes that are copied from one call. The rest is only counted. */
#define MAX_CAPTURE (256 << 10)
#define MAX_CHUNK (16 << 10)
/* While the ring is half full, only the start of each call is copied. */
#define SHORT_CAPTURE 4096

enum kind {
	SENT,
	RECEIVED,
	CONNECTING,
	CONNECTED,
	CONNECT_FAILED,
	CLOSED,
	SAMPLED_OUT, /* no more events of the connection follow */
	LOST,        /* likewise, and its last ones may have been missed */
	REFUSED,     /* the process has connections beyond the limit, which have no events */
};

enum flag {
	SERVER = 1,
	PLAINTEXT = 2,  /* from inside TLS, with offsets of its own */
	DATAGRAM = 4,
	IGNORED = 8,    /* earlier events were omitted at the decoder's request */
};

struct event {
	u64 time;
	u64 connection;
	/* The position of the data in its direction's stream. For CLOSED, the end of the received one. */
	u64 offset;
	/* How far the events of the other direction had come, which reveals the loss of its last ones.
	 * For CLOSED, this is the direction SENT. */
	u64 reverse;
	u64 cgroup;
	char command[TASK_COMM_LEN];
	trivet_ip peer_address;
	u32 pid;
	u32 size;     /* the bytes that moved */
	u16 captured; /* how many of them follow this struct */
	u16 peer_port;
	u8 kind;
	u8 flags;
	u8 shift; /* the connection stands for 1 << shift */
	u8 error; /* an errno */
	u32 age; /* for RECEIVED, the ticks of the kernel's timer since data last reached the socket */
	u32 unused;
};

TRIVET_EVENTS(events, 32 << 20);

/* overflow holds the time of each cgroup's last event that did not fit. If no other event of its
 * connection follows, no offset reveals the loss. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 4096);
	__type(key, u64);
	__type(value, u64);
} overflow SEC(".maps");

/* node/module/ebpf/marks.go has the same values. */
enum mark {
	MARK_FOREIGN, /* set by the node, which would omit the process's rows */
	MARK_BUSY,    /* it has many events */
	MARK_SAMPLED,
	MARK_LOST,
};

/* marks tells the node whose events are missing, so that it warns only their readers. The node
 * removes what it has read. The value is the cgroup. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 4096);
	__type(key, u64);
	__type(value, u64);
} marks SEC(".maps");

static __always_inline u64 mark_key(u32 process, enum mark mark)
{
	return (u64)mark << 32 | process;
}

static __always_inline void add_mark(u64 key, u64 cgroup)
{
	if (!bpf_map_lookup_elem(&marks, &key))
		bpf_map_update_elem(&marks, &key, &cgroup, BPF_NOEXIST);
}

/* mark_process is add_mark for callers whose stack has no room. */
__noinline int mark_process(u32 process, u64 cgroup, enum mark mark)
{
	add_mark(mark_key(process, mark), cgroup);
	return 0;
}

static __always_inline void note_overflow(u64 cgroup, u64 time)
{
	u64 *last = bpf_map_lookup_elem(&overflow, &cgroup);

	if (last)
		*last = time;
	else
		bpf_map_update_elem(&overflow, &cgroup, &time, BPF_ANY);
}

/* begin_event reserves a copy of e that has room for capacity bytes, which is a constant. */
static __always_inline struct event *begin_event(struct event *e, const u64 capacity)
{
	struct event *out = trivet_begin(&events, sizeof(*out) + capacity);

	if (out) {
		*out = *e;
	} else {
		note_overflow(e->cgroup, e->time);
		add_mark(mark_key(e->pid, MARK_LOST), e->cgroup);
	}
	return out;
}

/* The reader expects a wakeup once 1/WAKE_SHARE of the ring is in use; see ebpf.wakeShare. */
#define WAKE_SHARE 16

/* end_event emits the result of begin_event. Asking for the backlog is costly, so only one in 64
 * small events does, chosen by its time. */
static __always_inline void end_event(struct event *out, const u64 capacity)
{
	bool asks = capacity > 1024 || out->time / 64 % 64 == 0;

	if (asks && bpf_ringbuf_query(&events, BPF_RB_AVAIL_DATA) >= bpf_ringbuf_query(&events, BPF_RB_RING_SIZE) / WAKE_SHARE)
		trivet_end(&events, out);
	else
		bpf_ringbuf_submit(out, BPF_RB_NO_WAKEUP);
}

/* first_byte returns the first captured byte of out, or 0 if there is none. */
static __always_inline u8 first_byte(struct event *out)
{
	return out->captured ? *(u8 *)(out + 1) : 0;
}

/* emit_within is emit for a constant capacity of at least length. */
static __always_inline u8 emit_within(struct event *e, u64 data, u64 length, const u64 capacity)
{
	struct event *out = begin_event(e, capacity);
	u8 first;

	if (!out)
		return 0;
	if (length) {
		barrier_var(length); /* Linux 6.1 cannot follow the two tests if clang merges them */
		if (length <= capacity && !bpf_probe_read_user(out + 1, length, (void *)data))
			out->captured = length;
	}
	first = first_byte(out);
	end_event(out, capacity);
	return first;
}

/*
 * The functions without "static" are verified once instead of at every call and on every
 * path. Their arguments are integers, or pointers that they must compare with NULL. All
 * frames of a chain of calls must fit in 512 bytes; see TestStackSize.
 */

/* emit emits e and up to MAX_CHUNK bytes of user memory, and returns their first_byte. A
 * reservation must have a constant size. It saves a copy, and per-CPU memory would be unsafe in
 * programs that can be preempted. */
__noinline int emit(struct event *e, u64 data, u64 length)
{
	if (!e)
		return 0;
	if (length <= 96)
		return emit_within(e, data, length, 96);
	if (length <= 224)
		return emit_within(e, data, length, 224);
	if (length <= 480)
		return emit_within(e, data, length, 480);
	if (length <= 1024)
		return emit_within(e, data, length, 1024);
	if (length <= 4096)
		return emit_within(e, data, length, 4096);
	return emit_within(e, data, length, MAX_CHUNK);
}

/* A transfer is the part of a call's data that has not been emitted yet. */
struct transfer {
	struct event event;
	u64 left;
	u32 allowance; /* how much may still be copied */
	u8 first;      /* the first_byte of the first event that had one */
};

static __always_inline u64 min(u64 a, u64 b)
{
	return a < b ? a : b;
}

static __always_inline void start_transfer(struct transfer *t, u64 size)
{
	bool crowded = size > SHORT_CAPTURE &&
		       bpf_ringbuf_query(&events, BPF_RB_AVAIL_DATA) > bpf_ringbuf_query(&events, BPF_RB_RING_SIZE) / 2;

	t->left = size;
	t->allowance = crowded ? SHORT_CAPTURE : MAX_CAPTURE;
}

/* emit_chunk emits the next bytes of t from the length bytes at data. */
static __always_inline void emit_chunk(struct transfer *t, u64 data, u64 length)
{
	u8 first;

	length = min(min(length, MAX_CHUNK), min(t->left, t->allowance));
	if (!length)
		return;
	t->event.size = length;
	first = emit(&t->event, data, length);
	t->first = t->first ?: first;
	t->event.offset += length;
	t->left -= length;
	t->allowance -= length;
}

__noinline int emit_chunks(struct transfer *t, u64 data, u64 length)
{
	for (u64 i = 0, at = 0; t && i < MAX_CAPTURE / MAX_CHUNK && at < length; i++, at += MAX_CHUNK)
		emit_chunk(t, data + at, length - at);
	return 0;
}

/* emit_buffer emits the next bytes of t, which are in a buffer of the given length. The usual
 * case avoids a call, which the mitigations of some CPUs make slow. */
static __always_inline void emit_buffer(struct transfer *t, u64 data, u64 length)
{
	if (min(length, t->left) <= MAX_CHUNK)
		emit_chunk(t, data, length);
	else
		emit_chunks(t, data, length);
}

/* emit_gathered emits e and up to limit bytes from the first buffers of call as one event, and
 * returns its first_byte. v is zeroed space for that many buffers. buffers and limit are constants. */
static __always_inline u8 emit_gathered(struct event *e, struct call *call, struct iovec *v, const u64 buffers, const u64 limit)
{
	u64 count = min(call->buffers, buffers), at = 0;
	/* The verifier does not know that the sum of the lengths is bounded. */
	struct event *out = begin_event(e, 2 * limit);
	u8 first;

	if (!out)
		return 0;
	out->size = call->size;
	barrier_var(count);
	if (!count)
		v[0] = (struct iovec){call->data, call->size};
	else if (count <= buffers)
		bpf_probe_read_user(v, count * sizeof(*v), (void *)call->data);
#pragma unroll
	for (u64 i = 0; i < buffers; i++) {
		u64 length = min(v[i].length, min(call->size, limit) - at);

		barrier_var(length);
		if (at > limit || length > limit)
			break;
		if (length && bpf_probe_read_user((void *)(out + 1) + at, length, (void *)v[i].base))
			break;
		out->captured = at + length;
		barrier();
		at = out->captured; /* forgets the range, so that all paths are alike */
	}
	first = first_byte(out);
	end_event(out, 2 * limit);
	return first;
}

/* end_transfer reports the bytes of t that were not copied. */
static __always_inline void end_transfer(struct transfer *t)
{
	t->event.size = t->left;
	if (t->left)
		emit(&t->event, 0, 0);
}

#endif
