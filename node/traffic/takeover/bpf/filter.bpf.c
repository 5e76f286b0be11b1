/* SPDX-License-Identifier: GPL-2.0 */
/*
 * A socket filter that keeps what looks like a caller's next HTTP/1 request
 * from the server, and reports it. To hold a segment is to cut off its
 * payload: its header still acknowledges the previous response, and the
 * caller sends the payload again.
 */
#include "abi.h"

/* A hold ends before a Linux caller's second retransmission, at about 600 ms. */
#define HOLD_NS 500000000

#define MAX_WATCHED 16384
#define MAX_METHOD 16
/* Must match maxHead and sampleSize in watcher.go. */
#define MAX_HEAD 16384
#define SAMPLE_SIZE 256

/* A socket filter returns the length to keep. TCP keeps its header in any case. */
#define PASS -1
#define KEEP_HEADER 1
#define DROP 0

/* The state of a socket. Must match watch in watcher.go. */
struct watch {
	__u64 until;	/* CLOCK_MONOTONIC end of the hold, or 0 */
	__u32 start;	/* sequence number of the held request */
	__u32 ack;	/* acknowledgment in the last segment */
	/* The other fields are valid once passed is set. */
	__u32 data_ack;	/* acknowledgment in the last segment whose payload passed */
	__u32 next;	/* no request starts before this sequence number */
	__u32 passed;
	__u32 unused;
};

/* The values of record.kind. Must match watcher.go. */
enum { SAMPLE, HELD_FIRST, HELD_MORE };

/* A reported segment. Must match the record offsets in watcher.go. */
struct record {
	__u64 cookie;
	__u32 kind;
	__u32 seq;
	__u32 size;	/* of the payload, of which data has the start */
	__u8 data[MAX_HEAD];
};

/* Watched sockets, by SO_COOKIE. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, MAX_WATCHED);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, __u64);
	__type(value, struct watch);
} trivet_watches SEC(".maps");

/* The set of sockets whose next segment is reported in any case. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, MAX_WATCHED);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, __u64);
	__type(value, __u64);
} trivet_wanted SEC(".maps");

/* Records. While the ring is full, requests pass. */
struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 512 << 10);
} trivet_records SEC(".maps");

/* A record is too large for the stack. */
struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct record);
} trivet_scratch SEC(".maps");

struct segment {
	struct __sk_buff *skb;
	__u64 cookie;
	__u32 seq, ack;
	__u32 offset, size;	/* of the payload */
};

static __always_inline int before(__u32 a, __u32 b)
{
	return (__s32)(a - b) < 0;
}

/* load copies up to limit bytes of the payload. It returns their number, or 0. */
static __always_inline __u64 load(struct segment *s, void *to, __u64 limit)
{
	__u64 n = s->size;

	/* The verifier must see the bounds on the register that is passed. */
	asm volatile("" : "+r"(n));
	if (n > limit)
		n = limit;
	asm volatile("" : "+r"(n));
	if (n < 1 || bpf_skb_load_bytes(s->skb, s->offset, to, n))
		return 0;
	return n;
}

/* report returns whether the segment is in the ring. */
static __always_inline int report(struct segment *s, __u32 kind, __u64 limit)
{
	__u32 zero = 0;
	struct record *r = bpf_map_lookup_elem(&trivet_scratch, &zero);
	__u64 n;

	if (!r)
		return 0;
	r->cookie = s->cookie;
	r->kind = kind;
	r->seq = s->seq;
	r->size = s->size;
	n = load(s, r->data, limit);
	return !bpf_ringbuf_output(&trivet_records, r, __builtin_offsetof(struct record, data) + n, 0);
}

/* starts_like_request looks for a method in capitals and the start of a path. */
static __always_inline int starts_like_request(struct segment *s)
{
	char line[MAX_METHOD + 2] = {};

	load(s, line, sizeof(line));
#pragma unroll
	for (int i = 0; i <= MAX_METHOD; i++) {
		if (line[i] < 'A' || line[i] > 'Z')
			return i > 0 && line[i] == ' ' && line[i + 1] == '/';
	}
	return 0;
}

/* A request follows the end of the previous one, and something from the server. */
static __always_inline int may_start_request(struct watch *w, struct segment *s)
{
	return !w->passed || (!before(s->seq, w->next) && before(w->data_ack, s->ack));
}

static __always_inline int pass(struct watch *w, struct segment *s)
{
	__u32 end = s->seq + s->size;

	if (!w->passed || before(w->next, end))
		w->next = end;
	w->data_ack = s->ack;
	w->passed = 1;
	return PASS;
}

SEC("socket")
int trivet_takeover(struct __sk_buff *skb)
{
	__u64 cookie = bpf_get_socket_cookie(skb);
	struct watch *w = bpf_map_lookup_elem(&trivet_watches, &cookie);
	struct segment s = { .skb = skb, .cookie = cookie };
	struct tcphdr tcp;
	int hold;

	if (!w || bpf_skb_load_bytes(skb, 0, &tcp, sizeof(tcp)))
		return PASS;
	s.seq = bpf_ntohl(tcp.seq);
	s.ack = w->ack = bpf_ntohl(tcp.ack);
	s.offset = (tcp.offset >> 4) * 4;
	if (skb->len <= s.offset)
		return PASS;
	s.size = skb->len - s.offset;
	/* A FIN without its payload would end the stream too early. */
	hold = tcp.flags & TCP_FIN ? DROP : KEEP_HEADER;

	if (w->until) {
		/* The node is dead or stalled. */
		if (bpf_ktime_get_ns() >= w->until)
			return pass(w, &s);
		if (s.seq != w->start && s.seq - w->start < MAX_HEAD)
			report(&s, HELD_MORE, MAX_HEAD);
		return hold;
	}
	if (may_start_request(w, &s) && starts_like_request(&s)) {
		/* The node may act on the report at once, so the hold comes first. */
		w->start = s.seq;
		w->until = bpf_ktime_get_ns() + HOLD_NS;
		if (report(&s, HELD_FIRST, MAX_HEAD))
			return hold;
		w->until = 0;
	} else if (!bpf_map_delete_elem(&trivet_wanted, &cookie)) {
		report(&s, SAMPLE, SAMPLE_SIZE);
	}
	return pass(w, &s);
}

char _license[] SEC("license") = "GPL";
