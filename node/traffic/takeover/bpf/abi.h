/* SPDX-License-Identifier: GPL-2.0 */
/*
 * The subset of the kernel BPF ABI that the program uses. System headers
 * differ between distributions and end up in the BTF, which would make the
 * object irreproducible.
 */
#ifndef TRIVET_TAKEOVER_ABI_H
#define TRIVET_TAKEOVER_ABI_H

typedef unsigned char __u8;
typedef int __s32;
typedef unsigned int __u32;
typedef unsigned long long __u64;

#define SEC(name) __attribute__((section(name), used))
#define __always_inline inline __attribute__((always_inline))
#define __uint(name, val) int(*name)[val]
#define __type(name, val) typeof(val) *name

#define bpf_ntohl(x) __builtin_bswap32(x)

#define BPF_MAP_TYPE_HASH 1
#define BPF_MAP_TYPE_PERCPU_ARRAY 6
#define BPF_MAP_TYPE_RINGBUF 27
#define BPF_F_NO_PREALLOC 1

/* The context of a socket filter. On a TCP socket, its data starts at the TCP header. */
struct __sk_buff {
	__u32 len;
};

/* The start of a TCP header. */
struct tcphdr {
	__u32 ports;
	__u32 seq;
	__u32 ack;
	__u8 offset;	/* the upper half is the header's size in words */
	__u8 flags;
};

#define TCP_FIN 1

static void *(*const bpf_map_lookup_elem)(void *map, const void *key) = (void *)1;
static long (*const bpf_map_delete_elem)(void *map, const void *key) = (void *)3;
static __u64 (*const bpf_ktime_get_ns)(void) = (void *)5;
static long (*const bpf_skb_load_bytes)(const void *skb, __u32 offset, void *to, __u64 len) = (void *)26;
static __u64 (*const bpf_get_socket_cookie)(void *ctx) = (void *)46;
static long (*const bpf_ringbuf_output)(void *ring, void *data, __u64 size, __u64 flags) = (void *)130;

#endif
