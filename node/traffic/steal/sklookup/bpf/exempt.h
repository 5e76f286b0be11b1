/* SPDX-License-Identifier: GPL-2.0 */
/*
 * The TCP connections that must reach the application although their port
 * is armed: the node's own, and health probes.
 */
#ifndef TRIVET_EXEMPT_H
#define TRIVET_EXEMPT_H

#define MAX_EXEMPT 4096
#define MAPPED_PREFIX bpf_htonl(0x0000ffff)

/* Must match connection in exempt.go; no padding. */
struct connection {
	__u32 src[4];	/* network byte order; IPv4 in mapped form */
	__u32 dst[4];
	__u16 src_port;	/* host byte order */
	__u16 dst_port;
};

/*
 * The value is the CLOCK_MONOTONIC time at which an entry expires, in case
 * its writer dies. An entry matters only during the handshake, so evicting
 * the oldest is harmless.
 */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, MAX_EXEMPT);
	__type(key, struct connection);
	__type(value, __u64);
} trivet_exempt SEC(".maps");

static __always_inline void to_mapped(__u32 *a, __u32 v4)
{
	a[0] = a[1] = 0;
	a[2] = MAPPED_PREFIX;
	a[3] = v4;
}

#endif
