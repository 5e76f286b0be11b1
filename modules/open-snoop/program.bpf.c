/* SPDX-License-Identifier: GPL-2.0 */
/* Reports each open, creat, openat and openat2 when it returns. */
#include "trivet/errno.h"
#include "trivet/file.h"
#include "trivet/syscall.h"

#define PATH_MAX 4096 /* including the NUL */

/* From include/uapi/asm-generic/fcntl.h. */
#define O_WRONLY 01
#define O_CREAT 0100
#define O_TRUNC 01000
#define __O_TMPFILE 020000000

const volatile u32 pid = 0;
const volatile s64 uid = -1;
const volatile bool failed_only = false;

enum call { none, open, creat, openat, openat2 };

/* The start of openat2's third argument. */
struct open_how {
	u64 flags;
	u64 mode;
};

struct event {
	trivet_time time;
	trivet_cgroup cgroup;
	trivet_pid pid;
	u32 uid;
	char command[TASK_COMM_LEN];
	enum call syscall;
	s32 fd;
	enum error error;
	s32 dirfd;
	u64 flags;
	u32 mode;
	bool truncated;
	char directory[MAX_DIRECTORY];
	char path[PATH_MAX + 1]; /* one more byte to detect a longer path */
};

TRIVET_EVENTS(events, 1 << 23);
TRIVET_ROW(struct event);
SCRATCH(scratch, struct event)

static __always_inline enum call identify_call(void *regs)
{
	int number = syscall_number(regs);

	if (number == 437) /* the same in every ABI */
		return openat2;
	if (number == SYSCALL(257, 56) && !is_32bit_syscall(regs))
		return openat;
	if ((number == 2 || number == 85) && is_amd64() && !is_32bit_syscall(regs))
		return number == 2 ? open : creat;
	if (number == SYSCALL(295, 322) && is_32bit_syscall(regs))
		return openat;
	if ((number == 5 || number == 8) && is_32bit_syscall(regs))
		return number == 5 ? open : creat;
	return none;
}

/* read_arguments sets the directory, flags and mode, and returns the address of the path. */
static __always_inline u64 read_arguments(struct event *e, enum call call, void *regs)
{
	bool at = call == openat || call == openat2;
	struct syscall_args a;
	struct open_how how;

	read_syscall_args(&a, regs);
	if (call == open)
		how = (struct open_how){(u32)a.arg[1], a.arg[2]};
	else if (call == creat)
		how = (struct open_how){O_WRONLY | O_CREAT | O_TRUNC, a.arg[1]};
	else if (call == openat)
		how = (struct open_how){(u32)a.arg[2], a.arg[3]};
	else if (bpf_probe_read_user(&how, sizeof(how), (void *)a.arg[2]))
		e->truncated = true;
	e->dirfd = at ? a.arg[0] : AT_FDCWD;
	e->flags = how.flags;
	e->mode = how.flags & (O_CREAT | __O_TMPFILE) ? how.mode & 07777 : 0;
	return at ? a.arg[1] : a.arg[0];
}

/* read_path returns the number of bytes that it has set, including the NUL. */
static __always_inline u64 read_path(struct event *e, u64 address)
{
	long size = read_user_string(e->path, sizeof(e->path), address);

	if (size < 0 || size > PATH_MAX)
		e->truncated = true;
	barrier_var(size);
	return size < 0 ? 1 : size; /* a failed read zeroes the buffer */
}

SEC("tp_btf/sys_exit")
int BPF_PROG(on_return, void *regs, long result)
{
	enum call call = identify_call(regs);
	u32 current_uid;
	struct event *e;
	u64 size;

	if (call == none || (failed_only && result >= 0) || (pid && pid != current_pid()) || skips_current())
		return 0;
	current_uid = bpf_get_current_uid_gid();
	e = scratch();
	if (!e || (uid >= 0 && uid != current_uid))
		return 0;
	e->time = bpf_ktime_get_ns();
	e->cgroup = bpf_get_current_cgroup_id();
	e->pid = current_pid();
	e->uid = current_uid;
	read_current_command(e->command);
	e->syscall = call;
	e->fd = result < 0 ? -1 : result;
	e->error = result < 0 ? -result : 0;
	e->truncated = false;
	size = read_path(e, read_arguments(e, call, regs));
	e->directory[0] = 0;
	if (e->path[0] && e->path[0] != '/' && !read_directory(e->directory, e->dirfd))
		e->truncated = true;
	trivet_output(&events, e, offsetof(struct event, path) + size);
	return 0;
}

char LICENSE[] SEC("license") = "GPL";
