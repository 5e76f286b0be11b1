/* SPDX-License-Identifier: GPL-2.0 */
/* Reports each execve and execveat. */
#include "trivet/errno.h"
#include "trivet/file.h"
#include "trivet/result.h"

#define MAX_PATH 512
#define MAX_ARGUMENTS 4096
#define MAX_FAILED_ARGUMENTS 256 /* in number; these are read one by one */

const volatile s64 uid = -1;
const volatile u32 max_arguments = MAX_ARGUMENTS;

struct mm_struct {
	unsigned long arg_start;
	unsigned long arg_end;
} KERNEL;

struct linux_binprm {
	const char *filename;
} KERNEL;

struct event {
	trivet_time time;
	trivet_cgroup cgroup;
	trivet_pid pid;
	u32 ppid;
	u32 uid;
	u32 arguments_size; /* an empty argument does not end the list */
	char command[TASK_COMM_LEN];
	enum error error;
	bool truncated;
	char directory[MAX_DIRECTORY];
	char path[MAX_PATH + 2]; /* a NUL, and one more byte to detect a longer path */
	char arguments[MAX_ARGUMENTS];
};

TRIVET_EVENTS(events, 1 << 22);
TRIVET_ROW(struct event);

struct workspace {
	struct event event;
	char overflow[MAX_ARGUMENTS]; /* takes the end of an argument that does not fit */
};

SCRATCH(scratch, struct workspace)

/* begin_event describes the current process, or returns NULL if it is not selected. */
static __always_inline struct event *begin_event(enum error error)
{
	struct task_struct *task = bpf_get_current_task_btf();
	u32 current_uid = bpf_get_current_uid_gid();
	struct event *e = (struct event *)scratch();

	if (!e || (uid >= 0 && uid != current_uid) || skips_current())
		return NULL;
	e->time = bpf_ktime_get_ns();
	e->cgroup = bpf_get_current_cgroup_id();
	e->pid = task->tgid;
	e->ppid = task->real_parent->tgid;
	e->uid = current_uid;
	e->error = error;
	e->truncated = false;
	e->arguments_size = 0;
	read_command(e->command, task);
	return e;
}

/* complete_path takes the result of copying the path, and adds the directory of a relative one. */
static __always_inline void complete_path(struct event *e, long size, int dirfd)
{
	e->path[MAX_PATH] = e->directory[0] = 0;
	if (size < 0 || size == sizeof(e->path))
		e->truncated = true;
	if (size > 0 && e->path[0] != '/' && !read_directory(e->directory, dirfd))
		e->truncated = true;
}

/* read_arguments copies the NUL-terminated arguments and returns their size. The kernel
 * has just written them to the new stack, so the program cannot have changed them. */
static __always_inline u64 read_arguments(struct event *e, struct mm_struct *mm)
{
	u64 total = mm->arg_end - mm->arg_start;
	u64 size = total < max_arguments ? total : max_arguments;

	if (size > MAX_ARGUMENTS)
		size = MAX_ARGUMENTS;
	if (bpf_probe_read_user(e->arguments, size, (void *)mm->arg_start))
		size = 0;
	if (size < total)
		e->truncated = true;
	return size;
}

SEC("tp_btf/sched_process_exec")
int BPF_PROG(on_exec, struct task_struct *task, int old_tid, struct linux_binprm *binary)
{
	struct event *e = begin_event(0);
	u64 size;

	if (!e)
		return 0;
	/* The kernel has rewritten a path that is relative to a descriptor as /dev/fd/N/PATH. */
	complete_path(e, bpf_probe_read_kernel_str(e->path, sizeof(e->path), binary->filename), AT_FDCWD);
	size = read_arguments(e, task->mm);
	e->arguments_size = size;
	trivet_output(&events, e, offsetof(struct event, arguments) + size);
	return 0;
}

/* append_argument appends the string that an element of argv points to, and reports whether
 * others may follow. It is not static, so that it is verified once. */
__noinline int append_argument(u64 element, bool narrow)
{
	struct event *e = (struct event *)scratch();
	u64 address = 0, limit = max_arguments < MAX_ARGUMENTS ? max_arguments : MAX_ARGUMENTS;
	long size;

	if (!e)
		return false;
	size = bpf_probe_read_user(&address, narrow ? sizeof(u32) : sizeof(u64), (void *)element);
	if (!size && !address)
		return false;
	if (!size && e->arguments_size < limit)
		size = read_user_string(e->arguments + e->arguments_size % MAX_ARGUMENTS, MAX_ARGUMENTS + 1, address);
	if (size > 0)
		e->arguments_size += size;
	if (size > 0 && e->arguments_size <= limit)
		return true;
	if (e->arguments_size > limit)
		e->arguments_size = limit;
	e->truncated = true;
	return false;
}

static __always_inline int report_failure(void *regs, long result)
{
	struct syscall_args a;
	int number, count = 0;
	u64 path, argv, size;
	struct event *e;
	bool narrow, at;

	if (result >= 0)
		return 0;
	number = syscall_number(regs);
	narrow = is_32bit_syscall(regs);
	at = number == (narrow ? SYSCALL(358, 387) : SYSCALL(322, 281));
	if (!at && number != (narrow ? 11 : SYSCALL(59, 221)))
		return 0;
	e = begin_event(-result);
	if (!e)
		return 0;
	read_syscall_args(&a, regs);
	path = at ? a.arg[1] : a.arg[0];
	argv = at ? a.arg[2] : a.arg[1];
	complete_path(e, read_user_string(e->path, sizeof(e->path), path), at ? a.arg[0] : AT_FDCWD);
	for (; argv && count < MAX_FAILED_ARGUMENTS && append_argument(argv, narrow); count++)
		argv += narrow ? sizeof(u32) : sizeof(u64);
	e->truncated |= count == MAX_FAILED_ARGUMENTS;
	size = e->arguments_size;
	barrier_var(size);
	trivet_output(&events, e, offsetof(struct event, arguments) + (size < MAX_ARGUMENTS ? size : MAX_ARGUMENTS));
	return 0;
}

ON_RESULT(report_failure)

char LICENSE[] SEC("license") = "GPL";
