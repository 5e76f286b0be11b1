/* Programs that test privileges, uprobes and verifier errors. The test compiles them. */
#include "trivet.h"

char LICENSE[] SEC("license") = "GPL";

TRIVET_EVENTS(events, 1 << 16);

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u8);
} seen SEC(".maps");

extern void crash_kexec(void *regs) __ksym;
extern void no_such_kfunc(void) __ksym __weak;

static __noinline long notify(void *map, void *key, void *value, void *arg)
{
	return bpf_send_signal(0) != 0;
}

SEC("raw_tp") int subprogram(void *ctx) { return notify(0, 0, 0, 0); }
SEC("raw_tp") int callback(void *ctx) { return bpf_for_each_map_elem(&seen, notify, 0, 0); }
SEC("raw_tp") int kfunc(void *ctx) { crash_kexec(0); return 0; }
SEC("raw_tp") int weak_kfunc(void *ctx) { no_such_kfunc(); return 0; }

static __noinline int read_unchecked(__u32 key)
{
	__u8 *value = bpf_map_lookup_elem(&seen, &key);

	return *value + 1;
}

SEC("raw_tp") int unchecked(void *ctx) { return read_unchecked(bpf_get_prandom_u32()); }

SEC("uprobe") int record_pid(void *ctx)
{
	__u64 *row = trivet_begin(&events, sizeof(*row));

	if (row) {
		*row = bpf_get_current_pid_tgid() >> 32;
		trivet_end(&events, row);
	}
	return 0;
}

#ifdef TAIL_CALL
struct {
	__uint(type, BPF_MAP_TYPE_PROG_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__array(values, int(void *));
} jumps SEC(".maps") = {.values = {subprogram}};

SEC("raw_tp") int tail_call(void *ctx) { return bpf_tail_call(ctx, &jumps, 0); }
#endif
