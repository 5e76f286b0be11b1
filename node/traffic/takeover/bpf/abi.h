/* SPDX-License-Identifier: GPL-2.0 */
/*
 * The subset of the kernel BPF ABI that the programs use. System headers
 * differ between distributions and end up in the BTF, which would make the
 * object irreproducible.
 */
#ifndef TRIVET_TAKEOVER_ABI_H
#define TRIVET_TAKEOVER_ABI_H

typedef unsigned char __u8;
typedef unsigned short __u16;
typedef int __s32;
typedef unsigned int __u32;
typedef unsigned long long __u64;

#define SEC(name) __attribute__((section(name), used))
#define __always_inline inline __attribute__((always_inline))
#define __uint(name, val) int(*name)[val]
#define __type(name, val) typeof(val) *name

#define bpf_ntohs(x) __builtin_bswap16(x)
#define bpf_ntohl(x) __builtin_bswap32(x)

#define BPF_MAP_TYPE_HASH 1
#define BPF_MAP_TYPE_ARRAY 2
#define BPF_MAP_TYPE_PERCPU_ARRAY 6
#define BPF_MAP_TYPE_SOCKMAP 15
#define BPF_MAP_TYPE_RINGBUF 27
#define BPF_NOEXIST 1
#define BPF_F_NO_PREALLOC 1
#define BPF_HDR_START_NET 1
#define BPF_RB_AVAIL_DATA 0
#define SK_DROP 0
#define SK_PASS 1

/* The context of a socket filter. On a TCP socket, its data starts at the TCP header. */
struct __sk_buff {
	__u32 len;
	__u32 unused[41];
	void *sk;
};

/* The context of a program that judges a write to a socket. */
struct sk_msg_md {
	void *data, *data_end;
	__u32 unused[13];
	__u32 size;
	void *sk;
};

/* The loader takes the offsets of these fields from the kernel's BTF. */
struct tcp_sock {
	__u32 rcv_nxt;		/* the next byte that the socket expects */
	__u32 snd_una;		/* the first byte that the peer has not acknowledged */
	__u32 snd_wl1;		/* the sequence number of the peer's latest segment */
	__u32 write_seq;	/* follows the last byte that was written */
} __attribute__((preserve_access_index));

/* A TCP header without options. */
struct tcphdr {
	__u16 source, dest;
	__u32 seq;
	__u32 ack;
	__u8 offset;	/* the upper half is the header's size in words */
	__u8 flags;
	__u16 window, check, urgent;
};

#define TCP_FIN 0x01
#define TCP_RST 0x04
#define TCP_ACK 0x10

static void *(*const bpf_map_lookup_elem)(void *map, const void *key) = (void *)1;
static long (*const bpf_map_update_elem)(void *map, const void *key, const void *value, __u64 flags) = (void *)2;
static long (*const bpf_map_delete_elem)(void *map, const void *key) = (void *)3;
static __u64 (*const bpf_ktime_get_ns)(void) = (void *)5;
static long (*const bpf_skb_load_bytes)(const void *skb, __u32 offset, void *to, __u64 len) = (void *)26;
static __u64 (*const bpf_get_socket_cookie)(void *ctx) = (void *)46;
static long (*const bpf_msg_pull_data)(void *msg, __u32 start, __u32 end, __u64 flags) = (void *)63;
static long (*const bpf_skb_load_bytes_relative)(const void *skb, __u32 offset, void *to, __u32 len, __u32 header) = (void *)68;
static long (*const bpf_ringbuf_output)(void *ring, void *data, __u64 size, __u64 flags) = (void *)130;
static __u64 (*const bpf_ringbuf_query)(void *ring, __u64 what) = (void *)134;
static struct tcp_sock *(*const bpf_skc_to_tcp_sock)(void *sk) = (void *)137;

#define VARIABLE(name, map_type, value_type) struct { \
	__uint(type, map_type); \
	__uint(max_entries, 1); \
	__type(key, __u32); \
	__type(value, value_type); \
} name SEC(".maps")

static __always_inline void *variable(void *map)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(map, &zero);
}

static __always_inline struct tcp_sock *tcp_sock_of(void *sk)
{
	return sk ? bpf_skc_to_tcp_sock(sk) : 0;
}

#endif
