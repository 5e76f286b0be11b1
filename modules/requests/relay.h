/* SPDX-License-Identifier: GPL-2.0 */
/*
 * The callers of connections that the node's proxy passes on to an application. The proxy connects
 * from the application's own address, and names the caller in its connect call; see
 * node/traffic/sourceip.Announce.
 */
#ifndef REQUESTS_RELAY_H
#define REQUESTS_RELAY_H

#include "trivet/socket.h"

#include "call.h"

/* A caller is unknown if its port is 0. */
struct caller {
	trivet_ip address;
	u32 port;
};

/* The address that the proxy passes to connect. */
struct announcement {
	u8 destination[28];
	struct caller caller;
};

/* A relay identifies a connection between two ports of one address. */
struct relay {
	union {
		trivet_ip address;
		u64 words[2];
	};
	u64 namespace;
	u32 client_port, server_port;
};

/* callers has an entry for the duration of a handshake. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 4096);
	__type(key, struct relay);
	__type(value, struct caller);
} callers SEC(".maps");

struct sock_common___net {
	struct {
		void *net;
	} skc_net;
} KERNEL;

struct inet_sock {
	__be16 inet_sport; /* unlike skc_num, still set when a handshake fails */
} KERNEL;

/* read_relay fills in r, and reports whether both ends of the socket have the same address. */
static __always_inline bool read_relay(struct relay *r, u64 sk, bool accepted)
{
	u64 local[2];
	__be16 port;

	read_remote_ip(r->address, (void *)sk);
	read_local_ip((void *)local, (void *)sk);
	if (local[0] != r->words[0] || local[1] != r->words[1])
		return false;
	bpf_core_read(&r->namespace, sizeof(r->namespace), &((struct sock_common___net *)sk)->skc_net.net);
	port = BPF_CORE_READ((struct inet_sock *)sk, inet_sport);
	r->client_port = accepted ? remote_port((void *)sk) : bpf_ntohs(port);
	r->server_port = accepted ? bpf_ntohs(port) : remote_port((void *)sk);
	return true;
}

/* is_loopback reports whether r has the address ::1, or one in 127.0.0.0/8. */
static __always_inline bool is_loopback(struct relay *r)
{
	return !r->words[0] && (r->words[1] == 1ULL << 56 || (r->words[1] & 0xffffffffff) == 0x7fffff0000);
}

/* read_announcement returns the caller that the current system call names, if any. */
static __always_inline struct caller read_announcement(void)
{
	void *regs = current_registers();
	struct caller caller = {};
	struct syscall_args a;

	read_syscall_args(&a, regs);
	if (syscall_number(regs) == SYSCALL(42, 203) && a.arg[2] == sizeof(struct announcement))
		bpf_probe_read_user(&caller, sizeof(caller), (void *)a.arg[1] + offsetof(struct announcement, caller));
	return caller;
}

#endif
