/* SPDX-License-Identifier: GPL-2.0 */
/*
 * Recognizes pods' health probes by the process that calls connect. The
 * kernel runs the program before it sends the SYN, so the steal program can
 * leave a probe alone without the help of any process.
 *
 * A probe is still stolen if NAT changes its source or the backend has no
 * exemptions. The program therefore also labels the accepted socket, which
 * it pairs with the caller's by their sequence numbers.
 *
 * One program serves all pods, because a cgroup takes only 64. Each pod has
 * a slot, with maps of its own. The functions that take a slot are global,
 * so that the verifier checks them once and not for each turn of a loop.
 */
#include "kernel.h"
#include "exempt.h"

/* The first two must match maxPods and maxPorts in program.go. */
#define MAX_PODS 1024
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

/* Must match portKey in program.go. */
struct port_key {
	__u16 slot;
	__u16 port;
};

/* Must match podState in program.go. */
struct pod {
	union name kubelet_name;
	__u64 net_ns;
	/* Exec connections to the pod's other ports, where a proxy may listen. */
	__s64 open_execs;
	__u64 last_exec;	/* CLOCK_MONOTONIC */
};

/* Set by the loader. Namespaces are identified by inode number. */
const volatile __u32 node_pid_ns = 0;
/* Istio redirects all probes to this process, which repeats them. */
const volatile union name mesh_name = {"pilot-agent"};

/* The only element is a number above that of every slot in use. */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u32);
} trivet_slots SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, MAX_PODS);
	__type(key, __u32);
	__type(value, struct pod);
} trivet_pods SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, MAX_PODS * MAX_PORTS);
	__type(key, struct port_key);
	__type(value, struct port);
} trivet_probed SEC(".maps");

/*
 * For each slot, the cookies of the sockets at both ends of recent probes.
 * The value is 1 for those that open_execs counts.
 */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY_OF_MAPS);
	__uint(max_entries, MAX_PODS);
	__type(key, __u32);
	__array(values, struct {
		__uint(type, BPF_MAP_TYPE_LRU_HASH);
		__uint(max_entries, MAX_SOCKETS);
		__type(key, __u64);
		__type(value, __u8);
	});
} trivet_probes SEC(".maps");

/* For each slot, the map of the pod's steal program if it has one. */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY_OF_MAPS);
	__uint(max_entries, MAX_PODS);
	__type(key, __u32);
	/* As trivet_exempt. Clang would not describe a struct at this depth. */
	__array(values, struct {
		__uint(type, BPF_MAP_TYPE_LRU_HASH);
		__uint(max_entries, MAX_EXEMPT);
		__uint(key_size, sizeof(struct connection));
		__uint(value_size, sizeof(__u64));
	});
} trivet_exempts SEC(".maps");

/* Marks the callers' sockets, so that all others skip the loop over slots. */
struct {
	__uint(type, BPF_MAP_TYPE_SK_STORAGE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, int);
	__type(value, __u32);
} trivet_callers SEC(".maps");

/*
 * The callers' cookies, by the sequence numbers of recent probes. An entry is
 * needed until a catch has read the handshake, so the pods can share this map.
 */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 4 * MAX_SOCKETS);
	__type(key, __u64);
	__type(value, __u64);
} trivet_seqs SEC(".maps");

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

/* Returns the caller's network namespace, or 0 for a process of the node. */
static __always_inline __u32 find_pod_net_ns(void)
{
	struct task_struct *task = bpf_get_current_task();
	struct nsproxy *namespaces = READ(task->nsproxy);
	struct pid_namespace *ns = pid_ns_of(task);
	struct net *net = READ(namespaces->net_ns);

	return READ(ns->ns.inum) == node_pid_ns ? 0 : READ(net->ns.inum);
}

/* The caller is a process of pod if in_pod is set, or else of the node. */
static __always_inline __u8 identify_caller(struct pod *pod, int in_pod)
{
	struct task_struct *task = bpf_get_current_task();

	if (!in_pod)
		return has_name(task, &pod->kubelet_name) ? CALLER_KUBELET : 0;
	if (has_name(task, &mesh_name))
		return CALLER_MESH;
	return is_exec(task, pid_ns_of(task)) ? CALLER_EXEC : 0;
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

static __always_inline void *lookup(void *map, __u32 index)
{
	return bpf_map_lookup_elem(map, &index);
}

static __always_inline void *get_mark(struct bpf_sock_ops *ctx, __u64 flags)
{
	struct bpf_sock *sk = ctx->sk;

	return sk ? bpf_sk_storage_get(&trivet_callers, sk, NULL, flags) : NULL;
}

__noinline int on_connect(struct bpf_sock_ops *ctx, __u32 slot, __u32 net_ns)
{
	struct pod *pod = lookup(&trivet_pods, slot);
	struct port_key key = {.slot = slot};
	struct connection c = {};
	void *probes, *exempt;
	struct port *port;
	__u8 callers = 0;
	__u64 expires;

	if (!pod || (net_ns && net_ns != pod->net_ns))
		return 0;
	read_connection(ctx, &c);
	key.port = c.dst_port;
	port = bpf_map_lookup_elem(&trivet_probed, &key);
	if (port)
		callers = port->callers;
	else if (net_ns && c.src[3] == c.dst[3])
		callers = CALLER_EXEC;
	if (!callers || !(callers & identify_caller(pod, net_ns != 0)))
		return 0;
	probes = lookup(&trivet_probes, slot);
	if (!probes || !get_mark(ctx, BPF_SK_STORAGE_GET_F_CREATE))
		return 0;
	bpf_sock_ops_cb_flags_set(ctx, ctx->cb_flags | BPF_SOCK_OPS_STATE_CB_FLAG);
	if (!port) {
		put(probes, bpf_get_socket_cookie(ctx), 1);
		pod->last_exec = bpf_ktime_get_ns();
		__sync_fetch_and_add(&pod->open_execs, 1);
		return 0;
	}
	put(probes, bpf_get_socket_cookie(ctx), 0);
	expires = bpf_ktime_get_ns() + EXEMPT_NS;
	exempt = lookup(&trivet_exempts, slot);
	if (exempt && port->exempt)
		bpf_map_update_elem(exempt, &c, &expires, BPF_ANY);
	return 0;
}

/* Labels an accepted socket if its caller's is labeled. */
__noinline int on_accept(struct bpf_sock_ops *ctx, __u32 slot, __u64 caller)
{
	void *probes = lookup(&trivet_probes, slot);

	if (probes && bpf_map_lookup_elem(probes, &caller))
		put(probes, bpf_get_socket_cookie(ctx), 0);
	return 0;
}

/* Ends the exemption before another socket can get the same port. */
__noinline int on_close(struct bpf_sock_ops *ctx, __u32 slot, __u64 cookie)
{
	void *probes = lookup(&trivet_probes, slot);
	struct connection c = {};
	struct pod *pod;
	__u8 *counted;
	void *exempt;

	counted = probes ? bpf_map_lookup_elem(probes, &cookie) : NULL;
	if (!counted)
		return 0;
	pod = lookup(&trivet_pods, slot);
	if (pod && *counted)
		__sync_fetch_and_add(&pod->open_execs, -1);
	*counted = 0; /* a socket can enter TCP_CLOSE twice */
	read_connection(ctx, &c);
	exempt = lookup(&trivet_exempts, slot);
	if (exempt)
		bpf_map_delete_elem(exempt, &c);
	return 0;
}

#define FOR_EACH_SLOT(handle, ctx, argument) ({				\
	__u32 *end = lookup(&trivet_slots, 0);				\
	__u64 value = (argument);					\
	for (__u32 slot = 0; end && slot < MAX_PODS && slot < *end; slot++) \
		handle(ctx, slot, value);				\
})

SEC("sockops")
int trivet_tracer(struct bpf_sock_ops *ctx)
{
	__u64 seqs, cookie, *caller;

	switch (ctx->op) {
	case BPF_SOCK_OPS_TCP_CONNECT_CB:
		FOR_EACH_SLOT(on_connect, ctx, find_pod_net_ns());
		break;
	case BPF_SOCK_OPS_ACTIVE_ESTABLISHED_CB:
		if (!get_mark(ctx, 0))
			break;
		seqs = (__u64)ctx->snd_nxt << 32 | ctx->rcv_nxt;
		cookie = bpf_get_socket_cookie(ctx);
		bpf_map_update_elem(&trivet_seqs, &seqs, &cookie, BPF_ANY);
		break;
	case BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB:
		seqs = (__u64)ctx->rcv_nxt << 32 | ctx->snd_nxt;
		caller = bpf_map_lookup_elem(&trivet_seqs, &seqs);
		if (caller)
			FOR_EACH_SLOT(on_accept, ctx, *caller);
		break;
	case BPF_SOCK_OPS_STATE_CB:
		if (ctx->args[1] == BPF_TCP_CLOSE && get_mark(ctx, 0))
			FOR_EACH_SLOT(on_close, ctx, bpf_get_socket_cookie(ctx));
		break;
	}
	return 1;
}

char _license[] SEC("license") = "GPL";
