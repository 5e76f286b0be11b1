/* Histograms of the "latency" n µs, for getsid(n) in one thread. */
#include <linux/types.h>
#include <linux/bpf.h>
#include <bpf/bpf_helpers.h>

const volatile __u32 thread;

#define MAP(name, kind, key_type, value_type) \
	struct {                              \
		__uint(type, kind);           \
		__uint(max_entries, 64);      \
		__type(key, key_type);        \
		__type(value, value_type);    \
	} name SEC(".maps")

struct key {
	__u8 operation;
	__u64 bucket;
};

struct slots {
	__u32 slots[12];
};

MAP(wait_seconds, BPF_MAP_TYPE_HASH, struct key, __u64);
MAP(hists, BPF_MAP_TYPE_ARRAY, __u32, struct slots);

static __always_inline __u64 floor_log2(__u32 v)
{
	__u32 r = 0, shift;

#pragma unroll
	for (int bits = 16; bits > 1; bits /= 2) {
		shift = (v >> bits != 0) * bits;
		v >>= shift;
		r |= shift;
	}
	return r | v >> 1;
}

static __always_inline void add(void *map, void *key, __u64 n)
{
	__u64 zero = 0, *value;

	bpf_map_update_elem(map, key, &zero, BPF_NOEXIST);
	if ((value = bpf_map_lookup_elem(map, key)))
		__sync_fetch_and_add(value, n);
}

/* The barrier hides from the compiler that the difference is known. */
#define ON_LATENCY(name)                                                   \
	static __always_inline void do_##name(__u64 us);                   \
	SEC("tp/syscalls/sys_enter_getsid") int name(__u64 *ctx)           \
	{                                                                  \
		__u64 now = bpf_ktime_get_ns(), start = now - ctx[2] * 1000; \
		asm volatile("" : "+r"(start));                            \
		if ((__u32)bpf_get_current_pid_tgid() == thread)           \
			do_##name((now - start) / 1000);                   \
		return 0;                                                  \
	}                                                                  \
	static __always_inline void do_##name(__u64 us)

/* The layout of ebpf_exporter: buckets 0 to 10 round up, and 11 has the sum. */
ON_LATENCY(exported)
{
	struct key key = {};

	__builtin_memset(&key, 0, sizeof(key));
	key.operation = 1;
	key.bucket = us > 1 ? floor_log2(us - 1) + 1 : 0;
	if (key.bucket > 10)
		key.bucket = 10;
	add(&wait_seconds, &key, 1);
	key.bucket = 11;
	add(&wait_seconds, &key, us);
}

static __always_inline void count(__u64 slot, __u32 n)
{
	__u32 zero = 0;
	struct slots *h = bpf_map_lookup_elem(&hists, &zero);

	if (slot > 11)
		slot = 11;
	if (h)
		__sync_fetch_and_add(&h->slots[slot], n);
}

ON_LATENCY(rounds_down) { count(floor_log2(us), 1); }
ON_LATENCY(counts_bits) { count(us ? floor_log2(us) + 1 : 0, 1); }
ON_LATENCY(tens) { count(us / 10, 1); }
ON_LATENCY(odd) { count(floor_log2(us) + 3, 1); }
ON_LATENCY(weighted) { count(floor_log2(us), us); }

char LICENSE[] SEC("license") = "GPL";
