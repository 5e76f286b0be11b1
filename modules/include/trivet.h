/* SPDX-License-Identifier: GPL-2.0 */
/*
 * BPF definitions and event helpers for trivet modules. This header includes no
 * other headers, which keeps builds reproducible.
 *
 *	TRIVET_EVENTS(events, 1 << 20);
 *
 *	PROGRAM(on_something)
 *	{
 *		struct event *e = trivet_begin(&events, sizeof(*e));
 *		if (!e)
 *			return 0;
 *		e->when = bpf_ktime_get_ns();
 *		trivet_end(&events, e);
 *		return 0;
 *	}
 *
 * Attach points are declared in module.yaml.
 */
#ifndef TRIVET_H
#define TRIVET_H

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned int u32;
typedef unsigned long long u64;
typedef signed char s8;
typedef short s16;
typedef int s32;
typedef long long s64;

#define NULL ((void *)0)
#define SEC(name) __attribute__((section(name), used))
#define ALWAYS_INLINE static inline __attribute__((always_inline))

/* PROGRAM defines an eBPF program. ctx points to the tracepoint's arguments or to
 * the context struct of the program type. */
#define PROGRAM(name) SEC("trivet/" #name) int name(u64 *ctx)

/* KERNEL marks a kernel struct for CO-RE relocation. Declare only the fields that
 * you use; they are resolved by name at load time. */
#define KERNEL __attribute__((preserve_access_index))

/* Map definitions follow libbpf. */
#define __uint(name, value) int(*name)[value]
#define __type(name, value) typeof(value) *name

#define BPF_MAP_TYPE_HASH 1
#define BPF_MAP_TYPE_ARRAY 2
#define BPF_MAP_TYPE_PERCPU_ARRAY 6
#define BPF_MAP_TYPE_STACK_TRACE 7
#define BPF_MAP_TYPE_LRU_HASH 9
#define BPF_MAP_TYPE_RINGBUF 27

/* Helper IDs from include/uapi/linux/bpf.h. */
static void *(*const bpf_map_lookup_elem)(void *map, const void *key) = (void *)1;
static long (*const bpf_map_update_elem)(void *map, const void *key, const void *value, u64 flags) = (void *)2;
static long (*const bpf_map_delete_elem)(void *map, const void *key) = (void *)3;
static u64 (*const bpf_ktime_get_ns)(void) = (void *)5;
static u32 (*const bpf_get_prandom_u32)(void) = (void *)7;
static u32 (*const bpf_get_smp_processor_id)(void) = (void *)8;
static u64 (*const bpf_get_current_pid_tgid)(void) = (void *)14;
static u64 (*const bpf_get_current_uid_gid)(void) = (void *)15;
static long (*const bpf_get_current_comm)(void *to, u32 size) = (void *)16;
static long (*const bpf_get_stackid)(void *ctx, void *map, u64 flags) = (void *)27;
static long (*const bpf_get_stack)(void *ctx, void *to, u32 size, u64 flags) = (void *)67;
static u64 (*const bpf_get_current_cgroup_id)(void) = (void *)80;
static long (*const bpf_probe_read_user)(void *to, u32 size, const void *from) = (void *)112;
static long (*const bpf_probe_read_kernel)(void *to, u32 size, const void *from) = (void *)113;
static long (*const bpf_probe_read_user_str)(void *to, u32 size, const void *from) = (void *)114;
static long (*const bpf_probe_read_kernel_str)(void *to, u32 size, const void *from) = (void *)115;
static void *(*const bpf_ringbuf_reserve)(void *ring, u64 size, u64 flags) = (void *)131;
static void (*const bpf_ringbuf_submit)(void *record, u64 flags) = (void *)132;
static void (*const bpf_ringbuf_discard)(void *record, u64 flags) = (void *)133;
static u64 (*const bpf_ringbuf_query)(void *ring, u64 flags) = (void *)134;

#define BPF_F_USER_STACK 256
#define BPF_ANY 0
#define BPF_NOEXIST 1
#define BPF_RB_NO_WAKEUP 1
#define BPF_RB_FORCE_WAKEUP 2
#define BPF_RB_AVAIL_DATA 0

/* trivet_counts holds the per-CPU event counters. They are never reset. */
struct trivet_counts {
	u64 produced;
	u64 dropped; /* ring buffer full, or skipped by sampling */
};

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, u32);
	__type(value, struct trivet_counts);
} trivet_counts SEC(".maps");

/* TRIVET_EVENTS declares the event ring buffer. size is in bytes and must be a
 * power of two of at least one page. */
#define TRIVET_EVENTS(name, size)                \
	struct {                                 \
		__uint(type, BPF_MAP_TYPE_RINGBUF); \
		__uint(max_entries, size);       \
	} name SEC(".maps")

/* trivet_wake is the backlog in bytes at which the reader is woken. The reader also
 * polls, because a wakeup per event costs more than the event. */
static const volatile u64 trivet_wake = 128 << 10;

/* trivet_shift is the sampling exponent. An overloaded node raises it for modules with
 * `sample: true`. Each emitted event then represents trivet_weight() events. */
volatile u32 trivet_shift;

#define trivet_weight() (1u << trivet_shift)

/* trivet_begin reserves space for an event, which must then be passed to trivet_end.
 * If the event is dropped, it counts the drop and returns NULL. */
ALWAYS_INLINE void *trivet_begin(void *ring, u64 size)
{
	u32 zero = 0;
	struct trivet_counts *counts = bpf_map_lookup_elem(&trivet_counts, &zero);
	u32 mask = trivet_weight() - 1;
	void *event = mask && bpf_get_prandom_u32() & mask ? NULL : bpf_ringbuf_reserve(ring, size, 0);

	if (!counts) /* unreachable, but the verifier requires the check */
		goto out;
	/* Atomic, because an interrupt may run another program on this CPU. */
	__sync_fetch_and_add(&counts->produced, 1);
	if (!event)
		__sync_fetch_and_add(&counts->dropped, 1);
out:
	return event;
}

ALWAYS_INLINE void trivet_end(void *ring, void *event)
{
	bpf_ringbuf_submit(event, bpf_ringbuf_query(ring, BPF_RB_AVAIL_DATA) >= trivet_wake ? BPF_RB_FORCE_WAKEUP : BPF_RB_NO_WAKEUP);
}

/* Tracing helpers are available only to GPL-compatible programs. */
char trivet_license[] SEC("license") = "GPL";

#endif
