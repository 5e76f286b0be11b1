/* SPDX-License-Identifier: GPL-2.0 */
/* The arguments of the system calls that move data through sockets. */
#ifndef REQUESTS_CALL_H
#define REQUESTS_CALL_H

#include "trivet/syscall.h"

#define MSG_OOB 0x1
#define MSG_PEEK 0x2
#define MSG_TRUNC 0x20
#define MSG_ERRQUEUE 0x2000
#define UIO_MAXIOV 1024 /* the most buffers in a message, and messages in a call */

/* The types of the 64-bit system call ABI, with addresses as integers. */
struct iovec {
	u64 base, length;
};

struct msghdr {
	u64 name;
	u32 name_length;
	u64 iov, iov_length, control, control_length;
	u32 flags;
};

struct mmsghdr {
	struct msghdr header;
	u32 length;
};

/* The form of a call's arguments. */
enum form { OTHER, BUFFER, VECTOR, ADDRESSED, MESSAGE, MESSAGES, SENDFILE, SPLICE };

/* A call describes where the data of a system call, or of one of its messages, is. */
struct call {
	u64 sk;
	u64 size;    /* the bytes that moved */
	u64 data;    /* a buffer or an array of struct iovec; 0 if the data is not in memory */
	u64 buffers; /* the length of the array, or 0 */
	u64 address; /* the peer's struct sockaddr, or 0 */
	union {
		u64 departure; /* when the data of a TCP send left, or 0 if some is still queued */
		u64 arrival;   /* for a TCP receive, the low half of jiffies when data last arrived */
	};
	u32 sequence;  /* TCP's number of the byte after the call's data */
	u32 following; /* the bytes that the same call has moved after this message */
	u32 fd;
	u32 flags;
	u32 messages; /* for MESSAGES, the length of the array of struct mmsghdr at data */
	u16 visited;  /* the buffers that have been looked at, in all messages */
	u8 form;
	bool received;
};

static __always_inline enum form identify_call(int number, bool *received)
{
#define MATCH(form, send, receive)                     \
	if (number == (send) || number == (receive)) { \
		*received = number != (send);          \
		return form;                           \
	}
	MATCH(BUFFER, SYSCALL(1, 64), SYSCALL(0, 63))         /* write, read */
	MATCH(ADDRESSED, SYSCALL(44, 206), SYSCALL(45, 207))  /* sendto, recvfrom */
	MATCH(VECTOR, SYSCALL(20, 66), SYSCALL(19, 65))       /* writev, readv */
	MATCH(MESSAGE, SYSCALL(46, 211), SYSCALL(47, 212))    /* sendmsg, recvmsg */
	MATCH(MESSAGES, SYSCALL(307, 269), SYSCALL(299, 243)) /* sendmmsg, recvmmsg */
	MATCH(VECTOR, SYSCALL(328, 287), SYSCALL(327, 286))   /* pwritev2, preadv2 */
	if (number == SYSCALL(40, 71))
		return SENDFILE;
	return number == SYSCALL(275, 76) ? SPLICE : OTHER;
}

static __always_inline void *current_registers(void)
{
	return (void *)bpf_task_pt_regs(bpf_get_current_task_btf());
}

/* read_call fills in c from the saved registers, and reports whether it knows the call. */
static __always_inline bool read_call(struct call *c, void *regs)
{
	enum form form = identify_call(syscall_number(regs), &c->received);
	struct syscall_args a;

	if (form == OTHER || is_32bit_syscall(regs))
		return false;
	read_syscall_args(&a, regs);
	c->form = form;
	c->fd = a.arg[0];
	c->data = a.arg[1];
	switch (form) {
	case VECTOR:
		c->buffers = a.arg[2];
		break;
	case ADDRESSED:
		c->flags = a.arg[3];
		c->address = a.arg[4];
		break;
	case MESSAGE:
		c->flags = a.arg[2];
		break;
	case MESSAGES:
		c->messages = a.arg[2];
		c->flags = a.arg[3];
		break;
	case SPLICE:
		c->fd = a.arg[2]; /* the destination */
		/* fall through */
	case SENDFILE:
		c->data = 0;
		break;
	default:
		break;
	}
	return true;
}

/* read_message points c at the contents of the struct msghdr at the given address. */
__noinline int read_message(struct call *c, u64 address)
{
	struct msghdr m;

	if (!c)
		return 0;
	bpf_probe_read_user(&m, sizeof(m), (void *)address);
	c->address = m.name_length ? m.name : 0;
	c->data = m.iov;
	c->buffers = m.iov_length;
	return 0;
}

/* read_buffer returns buffer i of c. Its length is 0 if it cannot be read. */
static __always_inline struct iovec read_buffer(struct call *c, u64 i)
{
	struct iovec v = {c->data, c->size};

	if (c->buffers)
		bpf_probe_read_user(&v, sizeof(v), (void *)c->data + i * sizeof(v));
	return v;
}

#endif
