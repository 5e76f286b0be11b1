/* SPDX-License-Identifier: GPL-2.0 */
/* Emits a million events when trivet-flood is executed. Producing them is charged to that
 * process, so the benchmark can measure the consumer separately. */
#include "trivet.h"

static long (*const bpf_loop)(u32 count, void *callback, void *arg, u64 flags) = (void *)181;

struct event {
	u64 when;
	u32 pid;
	u32 thread;
	u32 user;
	u32 cpu;
	char command[16];
	u32 to;
	u16 port;
	u16 family;
	u64 bytes;
	u64 number;
};

TRIVET_EVENTS(events, 1 << 20);

static int emit_event(u32 i, void *arg)
{
	struct event *e = trivet_begin(&events, sizeof(*e));

	if (!e)
		return 0;
	__builtin_memset(e, 0, sizeof(*e));
	e->when = i;
	e->pid = i % 37;
	e->bytes = 1500;
	e->number = i;
	trivet_end(&events, e);
	return 0;
}

PROGRAM(flood)
{
	char name[16];

	bpf_get_current_comm(name, sizeof(name));
	if (name[0] == 't' && name[7] == 'f' && name[8] == 'l' && name[11] == 'd')
		bpf_loop(1000000, emit_event, NULL, 0);
	return 0;
}
