/* Sums bytes per process and emits a row for every 16th event. */
#include "trivet.h"

#define EXPORT(name) __attribute__((export_name(name), used))

struct event {
	u64 when;
	u32 pid, thread, user, cpu;
	char command[16];
	u32 to;
	u16 port, family;
	u64 bytes, number;
};

struct row {
	u64 when;
	u32 pid, user;
	char command[16];
	u32 to, port;
	u64 bytes;
};

static unsigned char input[1 << 16], output[1 << 16];
static struct {
	u32 pid, count;
	u64 bytes;
} sums[4096];

EXPORT("trivet_abi") u32 abi(void) { return 1; }
EXPORT("trivet_input") void *input_buffer(u32 size) { return size <= sizeof(input) ? input : 0; }
EXPORT("trivet_output") void *output_buffer(u32 size) { return size <= sizeof(output) ? output : 0; }

EXPORT("trivet_batch") u64 batch(u32 size, u32 count)
{
	const unsigned char *at = input;
	struct row *rows = (struct row *)output;
	u32 n = 0;

	for (u32 i = 0; i < count; i++) {
		const struct event *e = (const struct event *)(at + 8);
		u32 slot = (e->pid * 2654435761u) >> 20;

		at += 8 + ((*(const u32 *)at + 7) & ~7u);
		sums[slot].pid = e->pid;
		sums[slot].count++;
		sums[slot].bytes += e->bytes;
		if (e->number % 16)
			continue;
		rows[n].when = e->when;
		rows[n].pid = e->pid;
		rows[n].user = e->user;
		__builtin_memcpy(rows[n].command, e->command, sizeof(e->command));
		rows[n].to = e->to;
		rows[n].port = e->port;
		rows[n].bytes = sums[slot].bytes;
		n++;
	}
	return (u64)count << 32 | n * sizeof(*rows);
}
