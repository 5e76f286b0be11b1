/* SPDX-License-Identifier: GPL-2.0 */
/* DNS over UDP. */
#ifndef REQUESTS_DATAGRAM_H
#define REQUESTS_DATAGRAM_H

#include "call.h"
#include "connection.h"

/* GOLDEN_RATIO is the multiplier of Fibonacci hashing. */
#define GOLDEN_RATIO 0x9e3779b97f4a7c15

/* The header and the question fit in 512 bytes; see RFC 1035, section 2.3.4. */
#define MAX_DATAGRAM 512
#define MAX_DATAGRAM_BUFFERS 8

const volatile u16 dns_port = 53;

struct sockaddr_start {
	u16 family;
	__be16 port;
	__be32 ipv4; /* an IPv6 address follows this field */
};

/* resolvers holds the IDs of the unconnected sockets that have sent a query. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 16384);
	__type(key, u64);
	__type(value, bool);
} resolvers SEC(".maps");

static __always_inline void read_peer(struct event *e, struct call *call)
{
	struct sockaddr_start peer;

	if (!call->address) {
		e->peer_port = remote_port((void *)call->sk);
		if (e->peer_port)
			read_remote_ip(e->peer_address, (void *)call->sk);
		return;
	}
	bpf_probe_read_user(&peer, sizeof(peer), (void *)call->address);
	e->peer_port = bpf_ntohs(peer.port);
	if (peer.family == AF_INET6)
		bpf_probe_read_user(e->peer_address, sizeof(e->peer_address), (void *)call->address + sizeof(peer));
	else
		set_ipv4(e->peer_address, peer.ipv4);
}

/* is_dns reports whether the datagram is exchanged with a DNS server or by one. */
static __always_inline bool is_dns(struct event *e, struct call *call)
{
	struct sock_common *sk = (void *)call->sk;
	bool present = true;

	if (BPF_CORE_READ(sk, skc_num) == dns_port) {
		e->flags |= SERVER;
		return true;
	}
	if (!e->peer_port)
		return bpf_map_lookup_elem(&resolvers, &e->connection);
	if (e->peer_port != dns_port)
		return false;
	if (call->address)
		bpf_map_update_elem(&resolvers, &e->connection, &present, BPF_NOEXIST);
	return true;
}

/* report_datagram reports a DNS message as one event. A datagram that an unconnected socket
 * receives has no peer, because the kernel stores the address after sock_recv_length. */
__noinline int report_datagram(struct call *call)
{
	struct sock___stream *sk;
	struct event event = {.flags = DATAGRAM}, *e = &event;
	struct iovec buffers[MAX_DATAGRAM_BUFFERS] = {};
	struct process process;
	u16 transaction = 0;

	if (!call)
		return 0;
	e->kind = call->received ? RECEIVED : SENT;
	sk = (void *)call->sk;
	e->connection = BPF_CORE_READ(sk, sk_socket, file, f_inode, i_ino);
	if (call->received)
		call->address = 0;
	read_peer(e, call);
	if (!call->data || !is_dns(e, call))
		return 0;
	process = find_process();
	if (!describe_process(e, &process))
		return 0;
	e->time = bpf_ktime_get_ns();
	/* A server has a single socket, so the sample consists of transactions. */
	bpf_probe_read_user(&transaction, sizeof(transaction), (void *)read_buffer(call, 0).base);
	if (is_sampled_out(e, (e->connection + transaction) * GOLDEN_RATIO >> 40))
		return 0;
	emit_gathered(e, call, buffers, MAX_DATAGRAM_BUFFERS, MAX_DATAGRAM);
	return 0;
}

#endif
