/* SPDX-License-Identifier: GPL-2.0 */
/*
 * The subset of the kernel BPF ABI that the program uses. System headers
 * differ between distributions and end up in the BTF, which would make the
 * object irreproducible.
 */
#ifndef TRIVET_SOURCEIP_ABI_H
#define TRIVET_SOURCEIP_ABI_H

typedef unsigned char __u8;
typedef unsigned short __u16;
typedef unsigned int __u32;
typedef unsigned long long __u64;

#define SEC(name) __attribute__((section(name), used))
#define __always_inline inline __attribute__((always_inline))
#define __uint(name, val) int(*name)[val]
#define __type(name, val) typeof(val) *name

#if __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
#define bpf_htonl(x) __builtin_bswap32(x)
#else
#define bpf_htonl(x) (x)
#endif

#define AF_INET 2
#define AF_INET6 10

#define BPF_MAP_TYPE_HASH 1
#define BPF_F_NO_PREALLOC 1

/* A socket. The kernel rewrites every access by its offset. */
struct bpf_sock {
	__u32 bound_dev_if;
	__u32 family;
	__u32 type;
	__u32 protocol;
	__u32 mark;
	__u32 priority;
	__u32 src_ip4;		/* network byte order */
	__u32 src_ip6[4];	/* network byte order */
	__u32 src_port;		/* host byte order */
	__u16 dst_port;		/* network byte order */
	__u16 unused;
	__u32 dst_ip4;
	__u32 dst_ip6[4];
	__u32 state;
	__u32 rx_queue_mapping;
};

/* The context of a cgroup/getpeername program. */
struct bpf_sock_addr {
	__u32 user_family;
	__u32 user_ip4;		/* network byte order */
	__u32 user_ip6[4];	/* network byte order */
	__u32 user_port;	/* network byte order, in the lower half */
	__u32 family;
	__u32 type;
	__u32 protocol;
	__u32 msg_src_ip4;
	__u32 msg_src_ip6[4];
	struct bpf_sock *sk __attribute__((aligned(8)));
};

static void *(*const bpf_map_lookup_elem)(void *map, const void *key) = (void *)1;
static __u64 (*const bpf_get_netns_cookie)(void *ctx) = (void *)122;

#endif
