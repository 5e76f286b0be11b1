/* SPDX-License-Identifier: GPL-2.0 */
/*
 * Restores the original source address of connections that the node
 * forwards to an application. The kernel runs these programs on accept and
 * getpeername. Connections that are not in the map are unchanged.
 */
#include "abi.h"

#define MAX_SOURCES 131072
#define MAPPED_PREFIX bpf_htonl(0x0000ffff)

/*
 * A connection from the application's point of view. Must match connection
 * in object.go; no padding.
 */
struct connection {
	__u64 netns;
	__u32 peer[4];		/* network byte order; IPv4 in peer[0] */
	__u32 local[4];
	__u16 peer_port;	/* network byte order */
	__u16 local_port;	/* host byte order */
	__u32 family;		/* AF_INET or AF_INET6 */
};

/* The original source address. */
struct source {
	__u32 addr[4];		/* network byte order; IPv4 in addr[0] */
	__u32 port;		/* network byte order, in the lower half */
};

/*
 * Whether a connection's key has its namespace, which the node cannot identify before Linux 5.14.
 * Set by the loader.
 */
const volatile _Bool by_netns = 0;

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, MAX_SOURCES);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, struct connection);
	__type(value, struct source);
} trivet_sources SEC(".maps");

static __always_inline __u64 netns_of(struct bpf_sock_addr *ctx)
{
	return by_netns ? bpf_get_netns_cookie(ctx) : 0;
}

SEC("cgroup/getpeername4")
int trivet_peer4(struct bpf_sock_addr *ctx)
{
	struct connection c = {};
	struct source *v;

	c.netns = netns_of(ctx);
	c.family = AF_INET;
	c.peer[0] = ctx->user_ip4;
	c.peer_port = ctx->user_port;
	c.local[0] = ctx->sk->src_ip4;
	c.local_port = ctx->sk->src_port;
	v = bpf_map_lookup_elem(&trivet_sources, &c);
	if (!v)
		return 1;
	ctx->user_ip4 = v->addr[0];
	ctx->user_port = v->port;
	return 1;
}

SEC("cgroup/getpeername6")
int trivet_peer6(struct bpf_sock_addr *ctx)
{
	struct connection c = {};
	struct source *v;
	int mapped;

	c.netns = netns_of(ctx);
	c.peer[0] = ctx->user_ip6[0];
	c.peer[1] = ctx->user_ip6[1];
	c.peer[2] = ctx->user_ip6[2];
	c.peer[3] = ctx->user_ip6[3];
	c.peer_port = ctx->user_port;
	c.local_port = ctx->sk->src_port;
	/* A dual-stack listener reports IPv4 addresses in mapped form. */
	mapped = c.peer[0] == 0 && c.peer[1] == 0 && c.peer[2] == MAPPED_PREFIX;
	if (mapped) {
		c.family = AF_INET;
		c.peer[0] = c.peer[3];
		c.peer[2] = c.peer[3] = 0;
		c.local[0] = ctx->sk->src_ip4;
	} else {
		c.family = AF_INET6;
		c.local[0] = ctx->sk->src_ip6[0];
		c.local[1] = ctx->sk->src_ip6[1];
		c.local[2] = ctx->sk->src_ip6[2];
		c.local[3] = ctx->sk->src_ip6[3];
	}
	v = bpf_map_lookup_elem(&trivet_sources, &c);
	if (!v)
		return 1;
	ctx->user_port = v->port;
	if (mapped) {
		ctx->user_ip6[3] = v->addr[0];
		return 1;
	}
	ctx->user_ip6[0] = v->addr[0];
	ctx->user_ip6[1] = v->addr[1];
	ctx->user_ip6[2] = v->addr[2];
	ctx->user_ip6[3] = v->addr[3];
	return 1;
}

char _license[] SEC("license") = "GPL";
