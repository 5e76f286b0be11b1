/* SPDX-License-Identifier: GPL-2.0 */
/*
 * Steers a network namespace's new TCP connections and UDP datagrams to
 * the node's sockets in that namespace. The kernel runs the program when
 * it looks up a listening or unconnected socket, so established
 * connections are unaffected and no address is rewritten.
 *
 * The program never drops traffic. Without an armed key, a fresh heartbeat
 * and a socket, the normal lookup proceeds.
 */
#include "abi.h"
#include "exempt.h"

#define MAX_KEYS 256
#define BYPASS_SLOT 0xffffffff
#define LOOPBACK4 bpf_htonl(0x7f000000)
#define LOOPBACK4_MASK bpf_htonl(0xff000000)

/* A destination to steal. Must match encodeKey in keys.go; no padding. */
struct key {
	__u32 addr[4];	/* network byte order; IPv4 in addr[0]; zero: any */
	__u16 port;	/* host byte order */
	__u8 family;	/* AF_INET or AF_INET6 */
	__u8 protocol;
};

/* The state of a key. Must match keyState in keys.go. */
struct key_state {
	__u32 slot;	/* index in trivet_sockets (0: TCP, 1: UDP), or BYPASS_SLOT */
	__u32 passed;	/* lookups that were neither exempt nor stolen */
};

/* Lookup counters, which only tests read. Must match stealtest.Stats. */
struct stats {
	__u64 stolen;		/* steered to the node's socket */
	__u64 exempt;		/* armed, but exempt */
	__u64 stale;		/* armed, but the heartbeat is stale */
	__u64 no_listener;	/* armed, but the slot is empty */
	__u64 assign_error;	/* armed, but the kernel refused the socket */
	__u64 not_armed;	/* other TCP lookups; UDP is not counted */
};

/* Maximum heartbeat age in nanoseconds. Set by the loader. */
const volatile __u64 stale_after_ns = 500000000;

/* Armed and bypassed keys. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, MAX_KEYS);
	__type(key, struct key);
	__type(value, struct key_state);
} trivet_ports SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_SOCKMAP);
	__uint(max_entries, 2);
	__type(key, __u32);
	__type(value, __u64);
} trivet_sockets SEC(".maps");

/*
 * CLOCK_MONOTONIC time of the last heartbeat, in nanoseconds. The loader
 * substitutes a map that all namespaces share.
 */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u64);
} trivet_beat SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct stats);
} trivet_stats SEC(".maps");

/* The addresses of a lookup, in a family-independent form. */
struct tuple {
	__u32 remote[4];
	struct key local;
};

static __always_inline int is_mapped(const __u32 *a)
{
	return a[0] == 0 && a[1] == 0 && a[2] == MAPPED_PREFIX;
}

static __always_inline void to_v4(__u32 *a, __u32 v4)
{
	a[0] = v4;
	a[1] = a[2] = a[3] = 0;
}

static __always_inline void read_tuple(const struct bpf_sk_lookup *ctx, struct tuple *t)
{
	t->local.port = ctx->local_port;
	t->local.protocol = ctx->protocol;
	t->local.family = ctx->family;
	if (ctx->family == AF_INET) {
		to_v4(t->remote, ctx->remote_ip4);
		to_v4(t->local.addr, ctx->local_ip4);
		return;
	}
	/* The IPv4 fields read as zero here: they must not be compared. */
	t->remote[0] = ctx->remote_ip6[0];
	t->remote[1] = ctx->remote_ip6[1];
	t->remote[2] = ctx->remote_ip6[2];
	t->remote[3] = ctx->remote_ip6[3];
	t->local.addr[0] = ctx->local_ip6[0];
	t->local.addr[1] = ctx->local_ip6[1];
	t->local.addr[2] = ctx->local_ip6[2];
	t->local.addr[3] = ctx->local_ip6[3];
	/* An IPv4 connection may be looked up under its mapped form; keys never
	 * have that form. */
	if (is_mapped(t->local.addr) && is_mapped(t->remote)) {
		t->local.family = AF_INET;
		to_v4(t->remote, t->remote[3]);
		to_v4(t->local.addr, t->local.addr[3]);
	}
}

static __always_inline int is_pod_local(const struct tuple *t)
{
	const __u32 *r = t->remote, *l = t->local.addr;

	if (r[0] == l[0] && r[1] == l[1] && r[2] == l[2] && r[3] == l[3])
		return 1;
	return t->local.family == AF_INET &&
	       (r[0] & LOOPBACK4_MASK) == LOOPBACK4 &&
	       (l[0] & LOOPBACK4_MASK) == LOOPBACK4;
}

static __always_inline int is_exempt(const struct bpf_sk_lookup *ctx, const struct tuple *t)
{
	struct connection c = {};
	__u64 *expires;

	if (t->local.protocol == IPPROTO_UDP)
		return is_pod_local(t);
	c.src_port = bpf_htons(*(volatile __u32 *)&ctx->remote_port);
	c.dst_port = t->local.port;
	if (c.src_port == 0)
		return 1; /* a sock_diag query for the application's listener */
	__builtin_memcpy(c.src, t->remote, sizeof(c.src));
	__builtin_memcpy(c.dst, t->local.addr, sizeof(c.dst));
	if (t->local.family == AF_INET) {
		to_mapped(c.src, c.src[0]);
		to_mapped(c.dst, c.dst[0]);
	}
	expires = bpf_map_lookup_elem(&trivet_exempt, &c);
	return expires && bpf_ktime_get_ns() < *expires;
}

/* Exact address first, then any address. */
static __always_inline struct key_state *find_key(const struct tuple *t)
{
	struct key any = t->local;
	struct key_state *state = bpf_map_lookup_elem(&trivet_ports, &t->local);

	if (state)
		return state;
	to_v4(any.addr, 0);
	return bpf_map_lookup_elem(&trivet_ports, &any);
}

static __always_inline int is_beating(void)
{
	__u32 zero = 0;
	__u64 *last = bpf_map_lookup_elem(&trivet_beat, &zero);
	__u64 then;
	__s64 age;

	if (!last)
		return 0;
	then = *(volatile __u64 *)last;
	if (then == 0)
		return 0;
	/*
	 * Signed, because another CPU's clock may be slightly ahead. A timestamp
	 * far in the future is invalid: it would never expire.
	 */
	age = (__s64)(bpf_ktime_get_ns() - then);
	return age <= (__s64)stale_after_ns && age >= -(__s64)stale_after_ns;
}

/* Steers the lookup to the socket in slot. Returns whether it did. */
static __always_inline int steer(struct bpf_sk_lookup *ctx, __u32 slot, struct stats *st)
{
	struct bpf_sock *sk;
	long err;

	if (slot == BYPASS_SLOT)
		return 0;
	if (!is_beating()) {
		__sync_fetch_and_add(&st->stale, 1);
		return 0;
	}
	sk = bpf_map_lookup_elem(&trivet_sockets, &slot);
	if (!sk) {
		__sync_fetch_and_add(&st->no_listener, 1);
		return 0;
	}
	err = bpf_sk_assign(ctx, sk, 0);
	bpf_sk_release(sk);
	if (err) {
		__sync_fetch_and_add(&st->assign_error, 1);
		return 0;
	}
	__sync_fetch_and_add(&st->stolen, 1);
	return 1;
}

SEC("sk_lookup")
int trivet_steal(struct bpf_sk_lookup *ctx)
{
	struct tuple t = {};
	struct key_state *state;
	struct stats *st;
	__u32 zero = 0;

	if (ctx->protocol != IPPROTO_TCP && ctx->protocol != IPPROTO_UDP)
		return SK_PASS;
	st = bpf_map_lookup_elem(&trivet_stats, &zero);
	if (!st)
		return SK_PASS;
	read_tuple(ctx, &t);

	state = find_key(&t);
	if (!state) {
		if (ctx->protocol == IPPROTO_TCP)
			__sync_fetch_and_add(&st->not_armed, 1);
		return SK_PASS;
	}
	if (is_exempt(ctx, &t)) {
		__sync_fetch_and_add(&st->exempt, 1);
		return SK_PASS;
	}
	if (!steer(ctx, state->slot, st))
		__sync_fetch_and_add(&state->passed, 1);
	return SK_PASS;
}

char _license[] SEC("license") = "GPL";
