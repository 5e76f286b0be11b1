/* SPDX-License-Identifier: GPL-2.0 */
#include "trivet.h"

struct mm_struct {
	unsigned long arg_start;
	unsigned long arg_end;
} KERNEL;

struct task_struct {
	int tgid;
	struct task_struct *real_parent;
	struct mm_struct *mm;
} KERNEL;

struct linux_binprm {
	const char *filename;
} KERNEL;

/* The row layout. It must match the columns in module.yaml. */
struct event {
	u64 when;
	u32 pid;
	u32 parent;
	u32 user;
	char command[16];
	char path[128];
	char arguments[256];
};

TRIVET_EVENTS(events, 1 << 20);

/* on_exec runs after a successful exec, so task->mm belongs to the new program. */
PROGRAM(on_exec)
{
	struct task_struct *task = (void *)ctx[0];
	struct linux_binprm *file = (void *)ctx[2];
	struct event *e = trivet_begin(&events, sizeof(*e));
	u64 size;

	if (!e)
		return 0;
	e->when = bpf_ktime_get_ns();
	e->pid = task->tgid;
	e->parent = task->real_parent->tgid;
	e->user = bpf_get_current_uid_gid();
	bpf_get_current_comm(e->command, sizeof(e->command));
	bpf_probe_read_kernel_str(e->path, sizeof(e->path), file->filename);

	/* Join the NUL-terminated arguments with spaces. */
	size = task->mm->arg_end - task->mm->arg_start;
	if (size > sizeof(e->arguments))
		size = sizeof(e->arguments);
	if (bpf_probe_read_user(e->arguments, size, (void *)task->mm->arg_start))
		size = 0;
	for (u32 i = 0; i < sizeof(e->arguments); i++) {
		if (i + 1 >= size)
			e->arguments[i] = 0;
		else if (!e->arguments[i])
			e->arguments[i] = ' ';
	}
	trivet_end(&events, e);
	return 0;
}
