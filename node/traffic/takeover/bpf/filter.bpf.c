/* SPDX-License-Identifier: GPL-2.0 */
/*
 * Socket filters that copy a caller's HTTP/1 requests to the node, and may keep
 * one from the server. To hold a segment is to drop it after it was copied.
 */
#include "abi.h"
#include "goaway.h"

#define MAX_WATCHED 16384
#define MAX_METHOD 16
/* A head that does not end within this many bytes may have a clue. */
#define MAX_SEARCH 4096
#define SEARCH_STEP 128
#define RING_SIZE (4 << 20)
/* The most that is copied of a request that passes, and the size of a piece of a held one. */
#define MAX_HEAD 16384
#define SAMPLE_SIZE 256
/* With offloads, a segment has up to 512 KiB. */
#define MAX_PIECES 32
/* The unused urgent pointer of the segments that the node makes up. Must match segment.go. */
#define OWN_MARK 0x7472

/* A socket filter returns the length to keep. */
#define PASS -1
#define DROP 0

/* The state of a socket. Must match watch in watcher.go. */
struct watch {
	__u32 start;	/* sequence number of the last request */
	__u32 ack;	/* the caller's highest acknowledgment, once seen is set */
	__u32 window;	/* what the caller offered with it */
	__u32 seen;
};

/* The node's permission to hold requests. Must match lease in watcher.go. */
struct lease {
	__u64 until;	/* CLOCK_MONOTONIC */
	__u32 moving;	/* acknowledgment in the segments of the connection that is being moved */
	/* If selective is set, only a head with one of the clues is held. Each is four bytes in lower case. */
	__u32 selective;
	__u32 clues[4];
};

/* The kinds of hold. Must match hold.go. */
enum { LEASED, PERMANENT };

/* The bits of record.flags. Must match segment.go. */
enum { FIRST = 1, HELD = 2, SAMPLE = 4, ANSWERED = 8 };

/* A segment, or a piece of one. Must match recordHeader in segment.go. */
struct record {
	__u64 cookie;
	__u32 flags;
	__u32 seq;
	__u32 size;	/* of the payload from seq on, of which data has the start */
	__u8 ip[40];
	struct tcphdr tcp;
	__u8 data[MAX_HEAD];
};

#define BY_COOKIE(name, value_type) struct { \
	__uint(type, BPF_MAP_TYPE_HASH); \
	__uint(max_entries, MAX_WATCHED); \
	__uint(map_flags, BPF_F_NO_PREALLOC); \
	__type(key, __u64); \
	__type(value, value_type); \
} name SEC(".maps")

BY_COOKIE(trivet_watches, struct watch);
/* The set of sockets whose next segment is reported in any case. */
BY_COOKIE(trivet_wanted, __u32);
/* The sockets that are on hold, with its kind. */
BY_COOKIE(trivet_holds, __u32);
VARIABLE(trivet_lease, BPF_MAP_TYPE_ARRAY, struct lease);
/* A record is too large for the stack. */
VARIABLE(trivet_scratch, BPF_MAP_TYPE_PERCPU_ARRAY, struct record);

struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, RING_SIZE);
} trivet_records SEC(".maps");

struct segment {
	struct __sk_buff *skb;
	__u64 cookie;
	struct tcphdr tcp;
	__u32 seq, ack;
	__u32 offset, size;	/* of the payload */
};

static __always_inline int before(__u32 a, __u32 b)
{
	return (__s32)(a - b) < 0;
}

static __always_inline int parse(struct segment *s)
{
	if (bpf_skb_load_bytes(s->skb, 0, &s->tcp, sizeof(s->tcp)))
		return 0;
	s->seq = bpf_ntohl(s->tcp.seq);
	s->ack = bpf_ntohl(s->tcp.ack);
	s->offset = (s->tcp.offset >> 4) * 4;
	s->size = s->skb->len - s->offset;
	return 1;
}

/* load copies up to limit bytes of the payload, beginning at from. It returns their number, or 0. */
static __always_inline __u64 load(struct segment *s, __u32 from, void *to, __u64 limit)
{
	__u64 n = s->size - from, last;

	if (n > limit)
		n = limit;
	/*
	 * The verifier must see both bounds on the register that is passed. Before Linux 6.8, it
	 * learns nothing from a test for zero, so the test is on the index of the last byte.
	 */
	last = n - 1;
	asm volatile("" : "+r"(last));
	if (last >= limit)
		return 0;
	n = last + 1;
	if (bpf_skb_load_bytes(s->skb, s->offset + from, to, n))
		return 0;
	return n;
}

/* report returns whether the piece of the segment is in the ring. It fills that up to max_backlog. */
static __always_inline int report(struct segment *s, __u32 flags, __u32 from, __u64 limit, __u64 max_backlog)
{
	struct record *r = variable(&trivet_scratch);
	__u64 n;

	if (!r || bpf_ringbuf_query(&trivet_records, BPF_RB_AVAIL_DATA) > max_backlog)
		return 0;
	if (bpf_skb_load_bytes_relative(s->skb, 0, r->ip, sizeof(r->ip), BPF_HDR_START_NET))
		return 0;
	r->cookie = s->cookie;
	r->flags = flags;
	r->seq = s->seq + from;
	r->size = s->size - from;
	r->tcp = s->tcp;
	n = load(s, from, r->data, limit);
	return !bpf_ringbuf_output(&trivet_records, r, __builtin_offsetof(struct record, data) + n, 0);
}

/* capture_from reports a held segment from one of its pieces on. It leaves room for new holds. */
static __always_inline void capture_from(struct segment *s, __u32 piece)
{
#pragma nounroll
	for (__u32 i = piece; i < MAX_PIECES && (i == 0 || i * MAX_HEAD < s->size); i++)
		if (!report(s, HELD, i * MAX_HEAD, MAX_HEAD, RING_SIZE / 2))
			break;
}

static __always_inline void capture(struct segment *s)
{
	if (s->size || s->tcp.flags & TCP_FIN)
		capture_from(s, 0);
}

/* copy reports a segment that passes. It leaves most of the ring to held segments. */
static __always_inline void copy(struct segment *s, __u32 flags, __u64 limit)
{
	report(s, flags, 0, limit, RING_SIZE / 4);
}

/* starts_like_request looks for a method in capitals and the start of a path. */
static __always_inline int starts_like_request(struct segment *s)
{
	char line[MAX_METHOD + 2] = {};

	load(s, 0, line, sizeof(line));
#pragma unroll
	for (int i = 0; i <= MAX_METHOD; i++) {
		if (line[i] < 'A' || line[i] > 'Z')
			return i > 0 && line[i] == ' ' && line[i + 1] == '/';
	}
	return 0;
}

enum { FOUND_NOTHING, FOUND_CLUE, FOUND_END };

/*
 * search looks at the scratch record's first n bytes from one step on. It finds the end of a head, or
 * a clue. It is global so that the verifier follows its loop only once.
 */
__attribute__((noinline)) int search(__u64 from, __u64 n)
{
	struct record *r = variable(&trivet_scratch);
	struct lease *l = variable(&trivet_lease);
	__u32 last = 0, lower;

	if (!r || !l || from >= MAX_SEARCH)
		return FOUND_NOTHING;
#pragma nounroll
	for (__u64 i = 0; i < SEARCH_STEP + 3 && from + i < n; i++) {
		last = last << 8 | r->data[from + i];
		lower = last | 0x20202020;
		if (lower == l->clues[0] || lower == l->clues[1] || lower == l->clues[2] || lower == l->clues[3])
			return FOUND_CLUE;
		if (last == ('\r' << 24 | '\n' << 16 | '\r' << 8 | '\n'))
			return FOUND_END;
	}
	return FOUND_NOTHING;
}

/* may_have_clue reports whether the head of a request is not known to lack all clues. */
static __always_inline int may_have_clue(struct segment *s, struct record *r)
{
	__u64 n = load(s, 0, r->data, MAX_SEARCH);
	int found = FOUND_NOTHING;

#pragma nounroll
	for (__u64 from = 0; from < MAX_SEARCH && from < n && found == FOUND_NOTHING; from += SEARCH_STEP)
		found = search(from, n);
	return found != FOUND_END;
}

/* start_hold holds a request if the node is there, and may want it. */
static __always_inline int start_hold(struct segment *s, struct lease *lease, __u32 flags)
{
	struct record *r = variable(&trivet_scratch);
	__u32 kind = LEASED;

	if (!r || bpf_ktime_get_ns() >= lease->until)
		return 0;
	if (lease->selective && !may_have_clue(s, r))
		return 0;
	/* The node may act on the report at once, so the hold comes first. */
	if (bpf_map_update_elem(&trivet_holds, &s->cookie, &kind, BPF_NOEXIST))
		return 0;
	if (!report(s, flags | HELD, 0, MAX_HEAD, RING_SIZE)) {
		bpf_map_delete_elem(&trivet_holds, &s->cookie);
		return 0;
	}
	capture_from(s, 1);
	return 1;
}

/* is_on_hold also ends a hold whose lease has run out. */
static __always_inline int is_on_hold(struct segment *s, struct lease *lease)
{
	__u32 *kind = bpf_map_lookup_elem(&trivet_holds, &s->cookie);

	if (!kind)
		return 0;
	if (bpf_ktime_get_ns() < lease->until || *kind == PERMANENT)
		return 1;
	bpf_map_delete_elem(&trivet_holds, &s->cookie);
	return 0;
}

/* is_answered reports whether the caller has acknowledged something since it last sent data. */
static __always_inline int is_answered(struct segment *s, struct tcp_sock *tp)
{
	return before(tp->snd_una, s->ack) || tp->snd_wl1 == s->seq;
}

/* trivet_takeover filters the server's socket. */
SEC("socket")
int trivet_takeover(struct __sk_buff *skb)
{
	__u64 cookie = bpf_get_socket_cookie(skb);
	struct watch *w = bpf_map_lookup_elem(&trivet_watches, &cookie);
	struct lease *lease = variable(&trivet_lease);
	struct segment s = { .skb = skb, .cookie = cookie };
	struct tcp_sock *tp;

	if (!w || !lease || !parse(&s) || s.tcp.flags & TCP_RST || bpf_ntohs(s.tcp.urgent) == OWN_MARK)
		return PASS;
	if (!w->seen || !before(s.ack, w->ack)) {
		w->ack = s.ack;
		w->window = bpf_ntohs(s.tcp.window);
		w->seen = 1;
	}
	if (is_on_hold(&s, lease)) {
		capture(&s);
		return DROP;
	}
	if (!s.size)
		return PASS;
	tp = tcp_sock_of(skb->sk);
	if (tp && s.seq == tp->rcv_nxt && starts_like_request(&s)) {
		__u32 flags = is_answered(&s, tp) ? FIRST | ANSWERED : FIRST;
		/* A request is held only once. */
		int is_new = w->start != s.seq;

		w->start = s.seq;
		if (is_new && start_hold(&s, lease, flags))
			return DROP;
		copy(&s, flags, MAX_HEAD);
	} else {
		if (s.seq - w->start < MAX_HEAD)
			copy(&s, 0, MAX_HEAD);
		if (!bpf_map_delete_elem(&trivet_wanted, &cookie))
			copy(&s, SAMPLE, SAMPLE_SIZE);
	}
	return PASS;
}

/*
 * trivet_moving filters the sockets that get a connection's segments during its
 * move: the node's listener, and the new socket until it is complete.
 */
SEC("socket")
int trivet_moving(struct __sk_buff *skb)
{
	struct lease *lease = variable(&trivet_lease);
	struct segment s = { .skb = skb };

	/* Like the filter that this one stands in for, drop what comes from port 0. */
	if (!lease || !parse(&s) || !s.tcp.source)
		return DROP;
	if (s.ack != lease->moving || !(s.tcp.flags & TCP_ACK))
		return PASS;
	capture(&s);
	return DROP;
}

char _license[] SEC("license") = "GPL";
