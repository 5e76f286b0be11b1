/* SPDX-License-Identifier: GPL-2.0 */
/*
 * Recognizes a pod's health probes by the process that calls connect. The
 * kernel runs the program before it sends the SYN, so the steal program can
 * leave a probe alone without the help of any process.
 *
 * A probe is still stolen if NAT changes its source or the backend has no
 * exemptions. The program therefore also labels the accepted socket, which
 * it pairs with the caller's by their sequence numbers.
 */
#include "kernel.h"
#include "exempt.h"

#define MAX_PORTS 256
#define MAX_SOCKETS 4096
#define MAX_ANCESTORS 32
#define EXEMPT_NS 30000000000ULL

/* Must match Callers in tracer.go. */
#define CALLER_KUBELET 1
#define CALLER_EXEC 2
#define CALLER_MESH 4

/* Must match Port in tracer.go. */
struct port {
	__u8 callers;	/* the callers whose connections are probes */
	__u8 exempt;
};

/* A zero-padded process name. */
union name {
	char text[TASK_COMM_LEN];
	__u64 words[2];
};

/* Must match execState in tracer.go. */
struct exec_state {
	__s64 open;
	__u64 last_connect;	/* CLOCK_MONOTONIC */
};

/* Set by the loader. Namespaces are identified by inode number. */
const volatile __u32 node_pid_ns = 0;
const volatile __u32 pod_net_ns = 0;
const volatile union name kubelet_name = {};
/* Istio redirects all probes to this process, which repeats them. */
const volatile union name mesh_name = {"pilot-agent"};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, MAX_PORTS);
	__type(key, __u16);
	__type(value, struct port);
} trivet_probed SEC(".maps");

/*
 * The cookies of the sockets at both ends of recent probes. The value is 1
 * for those that trivet_execs counts.
 */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, MAX_SOCKETS);
	__type(key, __u64);
	__type(value, __u8);
} trivet_probes SEC(".maps");

/* The sequence numbers of probes whose final ACK is on its way. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, MAX_SOCKETS);
	__type(key, __u64);
	__type(value, __u8);
} trivet_seqs SEC(".maps");

/* Exec connections to the pod's other ports, where a proxy may listen. */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct exec_state);
} trivet_execs SEC(".maps");

static __always_inline int has_name(struct task_struct *task, const volatile union name *want)
{
	union name name = {};

	bpf_probe_read_kernel_str(&name, sizeof(name), &task->comm);
	return name.words[0] == want->words[0] && name.words[1] == want->words[1];
}

static __always_inline struct pid_namespace *pid_ns_of(struct task_struct *task)
{
	struct nsproxy *namespaces = READ(task->nsproxy);

	return READ(namespaces->pid_ns_for_children);
}

/*
 * Reports whether task descends from a process that the runtime has added
 * to a container, rather than from the container's main process.
 */
static __always_inline int is_exec(struct task_struct *task, struct pid_namespace *ns)
{
	struct task_struct *init = READ(ns->child_reaper);
	int init_pid = READ(init->tgid);

	for (int i = 0; i < MAX_ANCESTORS; i++) {
		if (READ(task->tgid) == init_pid)
			return 0;
		task = READ(task->real_parent);
		if (pid_ns_of(task) != ns)
			return 1;
	}
	return 0;
}

static __always_inline __u8 identify_caller(void)
{
	struct task_struct *task = bpf_get_current_task();
	struct nsproxy *namespaces = READ(task->nsproxy);
	struct pid_namespace *ns = pid_ns_of(task);
	struct net *net = READ(namespaces->net_ns);

	if (READ(ns->ns.inum) == node_pid_ns)
		return has_name(task, &kubelet_name) ? CALLER_KUBELET : 0;
	if (READ(net->ns.inum) != pod_net_ns)
		return 0;
	if (has_name(task, &mesh_name))
		return CALLER_MESH;
	return is_exec(task, ns) ? CALLER_EXEC : 0;
}

static __always_inline void read_connection(volatile struct bpf_sock_ops *ctx, struct connection *c)
{
	c->src_port = ctx->local_port;
	c->dst_port = bpf_htonl(ctx->remote_port);
	to_mapped(c->src, ctx->local_ip4);
	to_mapped(c->dst, ctx->remote_ip4);
	/* An IPv6 socket gets its mapped source address only after connect. */
	if (ctx->family == AF_INET ||
	    (!ctx->remote_ip6[0] && !ctx->remote_ip6[1] && ctx->remote_ip6[2] == MAPPED_PREFIX))
		return;
#pragma unroll
	for (int i = 0; i < 4; i++) {
		c->src[i] = ctx->local_ip6[i];
		c->dst[i] = ctx->remote_ip6[i];
	}
}

static __always_inline void put(void *map, __u64 key, __u8 value)
{
	bpf_map_update_elem(map, &key, &value, BPF_ANY);
}

static __always_inline int contains(void *map, __u64 key)
{
	return bpf_map_lookup_elem(map, &key) != NULL;
}

static __always_inline void count_exec(__s64 change)
{
	__u32 zero = 0;
	struct exec_state *state = bpf_map_lookup_elem(&trivet_execs, &zero);

	if (!state)
		return;
	if (change > 0)
		state->last_connect = bpf_ktime_get_ns();
	__sync_fetch_and_add(&state->open, change);
}

static __always_inline void on_connect(struct bpf_sock_ops *ctx)
{
	struct connection c = {};
	struct port *port;
	__u8 callers = 0;
	__u64 expires;

	read_connection(ctx, &c);
	port = bpf_map_lookup_elem(&trivet_probed, &c.dst_port);
	if (port)
		callers = port->callers;
	else if (c.src[3] == c.dst[3])
		callers = CALLER_EXEC;
	if (!callers || !(callers & identify_caller()))
		return;
	bpf_sock_ops_cb_flags_set(ctx, ctx->cb_flags | BPF_SOCK_OPS_STATE_CB_FLAG);
	if (!port) {
		put(&trivet_probes, bpf_get_socket_cookie(ctx), 1);
		count_exec(1);
		return;
	}
	put(&trivet_probes, bpf_get_socket_cookie(ctx), 0);
	expires = bpf_ktime_get_ns() + EXEMPT_NS;
	if (port->exempt)
		bpf_map_update_elem(&trivet_exempt, &c, &expires, BPF_ANY);
}

/* Ends the exemption before another socket can get the same port. */
static __always_inline void on_close(struct bpf_sock_ops *ctx)
{
	__u64 cookie = bpf_get_socket_cookie(ctx);
	__u8 *counted = bpf_map_lookup_elem(&trivet_probes, &cookie);
	struct connection c = {};

	if (!counted)
		return;
	if (*counted)
		count_exec(-1);
	*counted = 0; /* a socket can enter TCP_CLOSE twice */
	read_connection(ctx, &c);
	bpf_map_delete_elem(&trivet_exempt, &c);
}

SEC("sockops")
int trivet_tracer(struct bpf_sock_ops *ctx)
{
	switch (ctx->op) {
	case BPF_SOCK_OPS_TCP_CONNECT_CB:
		on_connect(ctx);
		break;
	case BPF_SOCK_OPS_ACTIVE_ESTABLISHED_CB:
		if (contains(&trivet_probes, bpf_get_socket_cookie(ctx)))
			put(&trivet_seqs, (__u64)ctx->snd_nxt << 32 | ctx->rcv_nxt, 0);
		break;
	case BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB:
		if (contains(&trivet_seqs, (__u64)ctx->rcv_nxt << 32 | ctx->snd_nxt))
			put(&trivet_probes, bpf_get_socket_cookie(ctx), 0);
		break;
	case BPF_SOCK_OPS_STATE_CB:
		if (ctx->args[1] == BPF_TCP_CLOSE)
			on_close(ctx);
		break;
	}
	return 1;
}

char _license[] SEC("license") = "GPL";
