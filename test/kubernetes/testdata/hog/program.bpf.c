/* Holds 96 MiB of kernel memory, and emits an event when a program called "grow" starts. */
#include "trivet.h"

TRIVET_EVENTS(events, 1 << 16);

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 96 << 10);
	__type(key, u32);
	__type(value, char[1024]);
} ballast SEC(".maps");

SEC("raw_tp/sched_process_exec")
int on_exec(void *ctx)
{
	u64 name[2];
	u32 key = 0;

	bpf_get_current_comm(name, sizeof(name));
	if (name[0] == bpf_be64_to_cpu(0x67726f7700000000) /* "grow" */ && bpf_map_lookup_elem(&ballast, &key))
		trivet_output(&events, &key, sizeof(key));
	return 0;
}

char LICENSE[] SEC("license") = "GPL";
