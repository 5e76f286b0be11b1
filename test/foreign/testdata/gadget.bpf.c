/* A program that follows the conventions of Inspektor Gadget. It reacts to getsid(n) in one thread. */
#include <stdbool.h>
#include <linux/types.h>
#include <linux/bpf.h>
#include <bpf/bpf_helpers.h>

char LICENSE[] SEC("license") = "GPL";

typedef __u64 gadget_timestamp, gadget_duration, gadget_syscall, gadget_bytes;
typedef __u32 gadget_errno, gadget_signal, gadget_pid, gadget_kernel_stack, gadget_file_flags, gadget_histogram_slot__u32;

struct gadget_l4endpoint_t {
	union { __u8 v6[16]; __u32 v4; } addr_raw;
	__u16 port, proto_raw;
	__u8 version;
};

struct gadget_user_stack {
	__u64 inode;
	__u32 stack_id;
};

struct gadget_socket_value {
	__u64 pid_tgid;
} __attribute__((preserve_access_index));

#define MAP(name, kind, entries, key_type, value_type) \
	struct {                                       \
		__uint(type, BPF_MAP_TYPE_##kind);     \
		__uint(max_entries, entries);          \
		__type(key, key_type);                 \
		__type(value, value_type);             \
	} name SEC(".maps")

#define ON_GETSID(name)                                              \
	static __always_inline void do_##name(void *ctx, __u32 n);   \
	SEC("tp/syscalls/sys_enter_getsid") int name(__u64 *ctx)     \
	{                                                            \
		if ((__u32)bpf_get_current_pid_tgid() == targ_tid)   \
			do_##name(ctx, ctx[2]);                      \
		return 0;                                            \
	}                                                            \
	static __always_inline void do_##name(void *ctx, __u32 n)

const volatile __u32 targ_tid, min_value;
const volatile bool collect_stacks, collect_ustack, chain, unsupported, stop_it;

enum color_set { RED = 1, GREEN = 2 };

struct event {
	gadget_timestamp timestamp_raw;
	gadget_pid pid;
	gadget_errno error_raw;
	gadget_signal signal_raw;
	gadget_file_flags flags_raw;
	gadget_syscall syscall_raw;
	gadget_duration latency_raw;
	enum color_set colors_raw;
	gadget_kernel_stack kstack_raw;
	struct gadget_l4endpoint_t src;
	struct gadget_user_stack ustack;
};

struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 4096);
} events SEC(".maps");
MAP(events_lost_samples, PERCPU_ARRAY, 1, __u32, __u64);
MAP(ig_kstack, STACK_TRACE, 64, __u32, __u64[127]);
MAP(others, PROG_ARRAY, 1, __u32, __u32);
MAP(gadget_sockets, HASH, 16384, __u32, struct gadget_socket_value);

const void *gadget_tracer_calls___events___event;
const struct event *keep_event;

static __always_inline void output(struct event *e)
{
	__u32 zero = 0;
	__u64 *lost;

	if (bpf_ringbuf_output(&events, e, sizeof(*e), 0) && (lost = bpf_map_lookup_elem(&events_lost_samples, &zero)))
		*lost += 1;
}

ON_GETSID(trace)
{
	struct event e;

	if (n < min_value)
		return;
	__builtin_memset(&e, 0, sizeof(e));
	e.timestamp_raw = bpf_ktime_get_boot_ns();
	e.pid = bpf_get_current_pid_tgid() >> 32;
	e.error_raw = n - 1, e.signal_raw = 15, e.flags_raw = 0101, e.syscall_raw = 435, e.latency_raw = 1500, e.colors_raw = RED | GREEN;
	e.src.addr_raw.v4 = 0x0100000a, e.src.port = 80, e.src.proto_raw = 6, e.src.version = 4;
	if (collect_stacks)
		e.kstack_raw = bpf_get_stackid(ctx, &ig_kstack, 0);
	if (chain)
		bpf_tail_call(ctx, &others, 0);
	if (unsupported)
		((void (*)(void))0xbad2310)();
	if (stop_it)
		bpf_send_signal(19);
	output(&e);
}

ON_GETSID(burst)
{
	struct event e;

	__builtin_memset(&e, 0, sizeof(e));
	for (int i = 0; i < 100; i++)
		output(&e);
}

ON_GETSID(sockets)
{
	struct gadget_socket_value *owner = bpf_map_lookup_elem(&gadget_sockets, &n);
	struct event e;

	__builtin_memset(&e, 0, sizeof(e));
	e.src.port = n;
	if (owner)
		e.pid = owner->pid_tgid >> 32;
	output(&e);
}

struct sizes {
	gadget_histogram_slot__u32 latency[8];
};

MAP(hists, HASH, 4, __u32, struct sizes);
const void *gadget_mapiter_sizes___hists;

#define log2(v) ((v >= 2) + (v >= 4) + (v >= 8))

ON_GETSID(measure)
{
	struct sizes empty = {}, *h;
	__u32 zero = 0, v = n;

	bpf_map_update_elem(&hists, &zero, &empty, BPF_NOEXIST);
	if ((h = bpf_map_lookup_elem(&hists, &zero)))
		h->latency[(v ? log2(v) + 1 : 0) & 7]++;
}

MAP(seen, HASH, 4, __u32, __u8);
const void *gadget_mapiter_values___seen;

ON_GETSID(collect)
{
	__u8 zero = 0;

	bpf_map_update_elem(&seen, &n, &zero, BPF_ANY);
}

struct item {
	__u32 program;
};

struct iterator {
	struct { void *seq; __u64 session, number; } *meta;
	void *task;
};

const void *gadget_iter_items___item___first___second;
const struct item *keep_item;

#define ITERATOR(name, id)                                            \
	SEC("iter/task") int name(struct iterator *ctx)               \
	{                                                             \
		struct item i = {id};                                 \
		if (!ctx->task)                                       \
			bpf_seq_write(ctx->meta->seq, &i, sizeof(i)); \
		return 0;                                             \
	}

ITERATOR(first, 1)
ITERATOR(second, 2)
