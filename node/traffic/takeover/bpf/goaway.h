/* SPDX-License-Identifier: GPL-2.0 */
/*
 * A conditional write. The kernel runs the program for each write to a socket
 * in the map, and holds the socket's lock from then until the bytes are queued.
 */
#ifndef TRIVET_TAKEOVER_GOAWAY_H
#define TRIVET_TAKEOVER_GOAWAY_H

#include "abi.h"

/* Must match goAwayFrame in reconnect.go. */
#define GOAWAY_FRAME "\x00\x00\x0e\x07\x00\x00\x00\x00\x00\x7f\xff\xff\xff\x00\x00\x00\x00trivet"
#define GOAWAY_SIZE (sizeof(GOAWAY_FRAME) - 1)

VARIABLE(trivet_socket, BPF_MAP_TYPE_SOCKMAP, __u64);
/* The sequence number at which the frame may begin. */
VARIABLE(trivet_boundary, BPF_MAP_TYPE_ARRAY, __u32);

static __always_inline int is_goaway(struct sk_msg_md *msg)
{
	__u8 *data;

	if (msg->size != GOAWAY_SIZE || bpf_msg_pull_data(msg, 0, GOAWAY_SIZE, 0))
		return 0;
	data = msg->data;
	if (data + GOAWAY_SIZE > (__u8 *)msg->data_end)
		return 0;
#pragma unroll
	for (__u32 i = 0; i < GOAWAY_SIZE; i++)
		if (data[i] != (__u8)GOAWAY_FRAME[i])
			return 0;
	return 1;
}

/* trivet_goaway refuses the node's frame if the server has written past the boundary, or is short of room. */
SEC("sk_msg")
int trivet_goaway(struct sk_msg_md *msg)
{
	__u32 *boundary = variable(&trivet_boundary);
	struct tcp_sock *tp;

	if (!is_goaway(msg))
		return SK_PASS;
	tp = tcp_sock_of(msg->sk);
	/* A queue of less than a page has room for the whole frame, whatever the buffer's size. */
	if (tp && boundary && tp->write_seq == *boundary && tp->write_seq - tp->snd_una < 4096)
		return SK_PASS;
	return SK_DROP;
}

#endif
