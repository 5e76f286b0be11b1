/* SPDX-License-Identifier: GPL-2.0 */
/* Reports signals as the kernel generates them, whatever their source, and failed attempts to send one. */
#include "trivet/errno.h"
#include "trivet/result.h"

/* Special siginfo pointers, from include/linux/sched/signal.h. */
#define SEND_SIG_NOINFO 0
#define SEND_SIG_PRIV 1

/* From include/uapi/asm-generic/siginfo.h. Positive codes come from the kernel. */
#define SI_USER 0
#define SI_KERNEL 0x80
#define SI_QUEUE (-1)
#define SI_TIMER (-2)
#define SI_ASYNCIO (-4)
#define SI_SIGIO (-5)
#define SI_TKILL (-6)

const volatile u32 pid = 0;
const volatile u32 signal = 0;
const volatile bool include_noise = false;

struct kernel_siginfo {
	int si_code;
} KERNEL;

enum signal {
	SIGHUP = 1, SIGINT, SIGQUIT, SIGILL, SIGTRAP, SIGABRT, SIGBUS, SIGFPE, SIGKILL, SIGUSR1,
	SIGSEGV, SIGUSR2, SIGPIPE, SIGALRM, SIGTERM, SIGSTKFLT, SIGCHLD, SIGCONT, SIGSTOP, SIGTSTP,
	SIGTTIN, SIGTTOU, SIGURG, SIGXCPU, SIGXFSZ, SIGVTALRM, SIGPROF, SIGWINCH, SIGIO, SIGPWR,
	SIGSYS,
};

/* TRACE_SIGNAL_* in include/trace/events/signal.h, and one for a call that generates no signal. */
enum outcome { queued, ignored, already_pending, queue_full, queued_without_info, failed = 255 };

struct event {
	trivet_time time;
	trivet_cgroup cgroup;
	trivet_pid pid;
	u32 tid;
	char command[TASK_COMM_LEN];
	enum signal signal;
	s32 code;
	enum outcome outcome;
	enum error error;
	s32 requested_pid;
	u32 sender_pid;
	char sender_command[TASK_COMM_LEN];
};

TRIVET_EVENTS(events, 1 << 20);
TRIVET_ROW(struct event);

static __always_inline bool is_selected(u32 number)
{
	if (signal)
		return number == signal;
	/* The Go scheduler and profilers send these hundreds of times a second. */
	return include_noise || (number != SIGURG && number != SIGPROF);
}

static __always_inline int read_code(struct kernel_siginfo *info)
{
	switch ((u64)info) {
	case SEND_SIG_NOINFO:
		return SI_USER;
	case SEND_SIG_PRIV:
		return SI_KERNEL;
	}
	return BPF_CORE_READ(info, si_code);
}

/* has_sender reports whether the current task sent the signal. Timers and I/O generate
 * signals in the context of an arbitrary task. */
static __always_inline bool has_sender(int code)
{
	return code <= SI_USER && code != SI_TIMER && code != SI_ASYNCIO && code != SI_SIGIO;
}

/* With tp_btf, the verifier would assume that info is never 0. */
SEC("raw_tp/signal_generate")
int BPF_PROG(on_signal, int number, struct kernel_siginfo *info, struct task_struct *target, int to_process,
	     int outcome)
{
	u32 target_pid = BPF_CORE_READ(target, tgid);
	struct event *e;

	if (!is_selected(number) || (pid && pid != target_pid) || skips_task(target))
		return 0;
	e = trivet_begin(&events, sizeof(*e));
	if (!e)
		return 0;
	*e = (struct event){
		.time = bpf_ktime_get_ns(),
		.cgroup = task_cgroup(target),
		.pid = target_pid,
		.tid = to_process ? 0 : BPF_CORE_READ(target, pid),
		.signal = number,
		.code = read_code(info),
		.outcome = outcome,
	};
	read_command(e->command, target);
	if (has_sender(e->code)) {
		e->sender_pid = current_pid();
		read_current_command(e->sender_command);
	}
	trivet_end(&events, e);
	return 0;
}

static __always_inline int report_failure(void *regs, long result)
{
	int call, code = SI_USER;
	struct syscall_args a;
	struct event *e;
	u32 number;

	if ((result != -EPERM && result != -ESRCH && result != -EACCES) || is_32bit_syscall(regs))
		return 0;
	call = syscall_number(regs);
	read_syscall_args(&a, regs);
	number = a.arg[1];
	if (call == SYSCALL(234, 131)) { /* tgkill */
		number = a.arg[2];
		code = SI_TKILL;
	} else if (call == SYSCALL(200, 130)) { /* tkill */
		code = SI_TKILL;
	} else if (call == SYSCALL(129, 138)) { /* rt_sigqueueinfo */
		code = SI_QUEUE;
	} else if (call == 424) { /* pidfd_send_signal, which takes no PID */
		a.arg[0] = 0;
	} else if (call != SYSCALL(62, 129)) { /* kill */
		return 0;
	}
	/* Signal 0 only asks whether the process exists. */
	if (!number || !is_selected(number) || (pid && pid != current_pid()) || skips_current())
		return 0;
	e = trivet_begin(&events, sizeof(*e));
	if (!e)
		return 0;
	*e = (struct event){
		.time = bpf_ktime_get_ns(),
		.cgroup = bpf_get_current_cgroup_id(),
		.pid = current_pid(),
		.signal = number,
		.code = code,
		.outcome = failed,
		.error = -result,
		.requested_pid = a.arg[0],
		.sender_pid = current_pid(),
	};
	read_current_command(e->command);
	read_current_command(e->sender_command);
	trivet_end(&events, e);
	return 0;
}

ON_RESULT(report_failure)

char LICENSE[] SEC("license") = "GPL";
