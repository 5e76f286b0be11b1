/* SPDX-License-Identifier: GPL-2.0 */
/* Copies what processes write to their logs. log.h finds the logs, and logic.c parses the text. */
#include "trivet/syscall.h"
#include "event.h"
#include "log.h"

/* One call yields at most this many events: enough for any writev, and to fill the ring buffer. */
#define MAX_PIECES 1024

#define WRITE SYSCALL(1, 64)
#define WRITEV SYSCALL(20, 66)
#define SENDFILE SYSCALL(40, 71)
#define LISTEN_CALL SYSCALL(50, 201)
#define SPLICE SYSCALL(275, 76)
#define COPY_FILE_RANGE SYSCALL(326, 285)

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

/* send_piece sends the next bytes of the write, and reports whether it succeeded and more remain.
 * It is global so that the verifier checks it only once. */
__noinline int send_piece(void)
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
	if (!trivet_output(&events, e, offsetof(struct event, text) + size))
		return false;
	e->lost = 0;
	c->buffer.address += size;
	c->buffer.size -= size;
	c->remaining -= size;
	return c->remaining != 0;
}

/* send_write sends the bytes at the cursor. It is global for the same reason. */
__noinline int send_write(void)
{
	for (int i = 0; i < MAX_PIECES; i++)
		if (!send_piece())
			break;
	return 0;
}

/* trivet prints this module's rows, each of which would otherwise cause another. */
static __always_inline bool is_trivet_output(const struct event *e, u32 fd)
{
	const char name[] = "trivet";

	for (int i = 0; i < sizeof(name); i++)
		if (e->command[i] != name[i])
			return false;
	return fd == STDOUT;
}

/* begin_event returns an event without text for a write to fd, or NULL if the write is to be ignored. */
static __always_inline struct event *begin_event(u32 fd, u8 stream)
{
	struct event *e = scratch();

	if (!e)
		return NULL;
	e->time = bpf_ktime_get_ns();
	e->cgroup = bpf_get_current_cgroup_id();
	e->lost = 0;
	e->pid = current_pid();
	e->stream = stream;
	__builtin_memset(e->command, 0, sizeof(e->command));
	read_current_command(e->command);
	return is_trivet_output(e, fd) ? NULL : e;
}

/* The standard descriptors of each thread that report_unknown has checked, as a set. */
struct {
	__uint(type, BPF_MAP_TYPE_TASK_STORAGE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, int);
	__type(value, u32);
} checked SEC(".maps");

/* report_unknown says, once, that a thread's output is not read although it may be a log. */
static __always_inline void report_unknown(u32 fd)
{
	struct event *e;
	u32 *done;

	if (!has_scanned || (pid && pid != current_pid()))
		return;
	done = bpf_task_storage_get(&checked, bpf_get_current_task_btf(), NULL, BPF_LOCAL_STORAGE_GET_F_CREATE);
	if (!done || *done & fd)
		return;
	*done |= fd;
	e = is_log_known(fd) ? NULL : begin_event(fd, UNKNOWN_STREAM);
	if (e && trivet_output(&events, e, offsetof(struct event, text)))
		*done = STDOUT | STDERR;
}

/* Where the bytes of a write come from. Those of another file never pass through the process. */
enum source { BUFFER, BUFFERS, ANOTHER_FILE };

/* on_write copies a write that leads to a log, and reports the size of what it cannot copy. */
__noinline int on_write(u32 fd, enum source source, u64 address, u64 size)
{
	struct file *file = find_file(fd);
	struct inode *inode = BPF_CORE_READ(file, f_inode);
	u32 id = inode ? find_main((u64)inode) : 0;
	struct log *log = id ? bpf_map_lookup_elem(&logs, &id) : NULL;
	struct cursor *c = current_cursor();
	struct event *e;
	bool is_stderr;
	s64 unreported;

	if (!log || !c) {
		if (fd == STDERR || (fd == STDOUT && !stderr_only))
			report_unknown(fd);
		return 0;
	}
	is_stderr = log->out.inode == log->err.inode ? fd == STDERR : inode == log->err.inode;
	e = is_stderr || !stderr_only ? begin_event(fd, is_stderr ? STDERR : STDOUT) : NULL;
	if (!e)
		return 0;
	/* Two CPUs can report the same loss, which the next one offsets. Linux 5.15 has no atomic exchange on arm64. */
	unreported = log->lost;
	if (unreported > 0) {
		e->lost = unreported;
		__sync_fetch_and_add(&log->lost, -unreported);
	}
	if (source == BUFFER)
		*c = (struct cursor){.buffer = {address, size}, .remaining = size};
	else
		*c = (struct cursor){.next_buffer = address, .remaining = size};
	if (source != ANOTHER_FILE)
		send_write();
	e->lost += c->remaining;
	if (e->lost && !trivet_output(&events, e, offsetof(struct event, text)))
		__sync_fetch_and_add(&log->lost, e->lost);
	return 0;
}

SEC("tp_btf/sys_exit")
int BPF_PROG(on_return, void *regs, long result)
{
	int number = syscall_number(regs);
	struct syscall_args a;

	if (number != WRITE && number != WRITEV && number != LISTEN_CALL && number != SENDFILE && number != SPLICE && number != COPY_FILE_RANGE)
		return 0;
	if (result < 0 || is_32bit_syscall(regs))
		return 0;
	read_syscall_args(&a, regs);
	if (number == LISTEN_CALL)
		on_listen(a.arg[0]);
	else if (!result || skips_current())
		return 0;
	else if (number == WRITE || number == WRITEV)
		on_write(a.arg[0], number == WRITE ? BUFFER : BUFFERS, a.arg[1], result);
	else if (number == SENDFILE)
		on_write(a.arg[0], ANOTHER_FILE, 0, result);
	else
		on_write(a.arg[2], ANOTHER_FILE, 0, result);
	return 0;
}

char LICENSE[] SEC("license") = "GPL";
