/* SPDX-License-Identifier: GPL-2.0 */
/* Copies what processes write to standard output and standard error. logic.c parses it. */
#include "trivet/syscall.h"
#include "event.h"

/* One call yields at most this many events, which bounds the cost of bulk data in a pipeline. */
#define MAX_PIECES 16

#define STDOUT 1
#define STDERR 2

const volatile u32 pid = 0;
const volatile bool stderr_only = false;

TRIVET_EVENTS(events, 1 << 22);
TRIVET_GUEST_EVENT(struct event);
SCRATCH(scratch, struct event)

/* The part of a write that is still to be copied. It is in a map, whose values the verifier
 * does not follow through the loop. */
struct cursor {
	struct {
		u64 address, size;
	} buffer;        /* a struct iovec */
	u64 next_buffer; /* the address of the next one */
	u64 remaining;   /* bytes in all buffers */
};

SCRATCH(current_cursor, struct cursor)

/* send_piece sends the next bytes of the write, and reports whether it could read them.
 * It is global so that the verifier checks it only once. */
__noinline int send_piece(int is_last)
{
	struct cursor *c = current_cursor();
	struct event *e = scratch();
	u64 size;

	if (!c || !e)
		return false;
	if (!c->buffer.size) {
		if (bpf_probe_read_user(&c->buffer, sizeof(c->buffer), (void *)c->next_buffer))
			return false;
		c->next_buffer += sizeof(c->buffer);
	}
	size = c->buffer.size < c->remaining ? c->buffer.size : c->remaining;
	barrier_var(size);
	if (size > MAX_TEXT)
		size = MAX_TEXT;
	if (bpf_probe_read_user(e->text, size, (void *)c->buffer.address))
		return false;
	c->buffer.address += size;
	c->buffer.size -= size;
	c->remaining -= size;
	e->cut = is_last && c->remaining;
	trivet_output(&events, e, offsetof(struct event, text) + size);
	return true;
}

/* trivet prints this module's rows, each of which would otherwise cause another. */
static __always_inline bool is_trivet_output(const struct event *e)
{
	const char name[] = "trivet";

	for (int i = 0; i < sizeof(name); i++)
		if (e->command[i] != name[i])
			return false;
	return e->fd == STDOUT;
}

SEC("tp_btf/sys_exit")
int BPF_PROG(on_return, void *regs, long written)
{
	int number = syscall_number(regs);
	bool is_write = number == SYSCALL(1, 64), is_writev = number == SYSCALL(20, 66);
	struct syscall_args a;
	struct cursor *c;
	struct event *e;
	u32 fd;

	if (!(is_write || is_writev) || written <= 0 || is_32bit_syscall(regs))
		return 0;
	read_syscall_args(&a, regs);
	fd = a.arg[0];
	if (fd != STDERR && (fd != STDOUT || stderr_only))
		return 0;
	c = current_cursor();
	e = scratch();
	if (!c || !e || (pid && pid != current_pid()))
		return 0;
	e->time = bpf_ktime_get_ns();
	e->cgroup = bpf_get_current_cgroup_id();
	e->pid = current_pid();
	e->fd = fd;
	__builtin_memset(e->command, 0, sizeof(e->command));
	read_current_command(e->command);
	if (is_trivet_output(e))
		return 0;

	if (is_write)
		*c = (struct cursor){.buffer = {a.arg[1], written}, .remaining = written};
	else
		*c = (struct cursor){.next_buffer = a.arg[1], .remaining = written};
	for (int i = 1; i <= MAX_PIECES && c->remaining; i++)
		if (!send_piece(i == MAX_PIECES))
			break;
	if (c->remaining)
		trivet_lost();
	return 0;
}

char LICENSE[] SEC("license") = "GPL";
