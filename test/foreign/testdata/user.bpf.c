/* Programs that print, and that trace testdata/user.c, written with only libbpf's headers. */
#include <stdbool.h>
#include <stddef.h>
#include <linux/bpf.h>
#include <linux/ptrace.h>
#include <bpf/bpf_helpers.h>
#include <bpf/bpf_tracing.h>

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 16);
	__type(key, __u32);
	__type(value, long);
} scratch SEC(".maps");

SEC("uprobe")
int BPF_KPROBE(print, long n, const char *text)
{
	char on_stack[] = "stack %ld of %ld\n";
	__u32 key = 0;

	bpf_map_update_elem(&scratch, &key, &n, BPF_ANY);
	bpf_printk("plain");
	bpf_trace_printk(on_stack, sizeof(on_stack), n, 2);
	bpf_printk("many %d %x %s %d", -1, 255, text, 4);
	bpf_printk("float %f", n);
	bpf_printk("%600d", 1);
	if (n == 1) /* the compiler merges these calls */
		bpf_printk("first %ld", n);
	else
		bpf_printk("later %ld", n);
	return 0;
}

struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 1 << 16);
} events SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_STACK_TRACE);
	__uint(max_entries, 4096);
	__uint(key_size, 4);
	__uint(value_size, 16 * 8);
} stacks SEC(".maps");

struct event {
	__u32 pid;
	int by_id;
	__u64 frames[16];
};

static __always_inline int emit_stack(void *ctx)
{
	struct event *e = bpf_ringbuf_reserve(&events, sizeof(*e), 0);

	if (!e)
		return 0;
	e->pid = bpf_get_current_pid_tgid() >> 32;
	e->by_id = bpf_get_stackid(ctx, &stacks, BPF_F_USER_STACK);
	bpf_get_stack(ctx, e->frames, sizeof(e->frames), BPF_F_USER_STACK);
	bpf_ringbuf_submit(e, 0);
	return 0;
}

SEC("uprobe")
int entered(void *ctx)
{
	return emit_stack(ctx);
}

SEC("uretprobe")
int left(void *ctx)
{
	bpf_printk("left");
	return emit_stack(ctx);
}

char LICENSE[] SEC("license") = "GPL";
