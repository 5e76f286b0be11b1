/* SPDX-License-Identifier: GPL-2.0 */
/* The kernel definitions that the program needs in addition to abi.h. */
#ifndef TRIVET_TRACER_KERNEL_H
#define TRIVET_TRACER_KERNEL_H

#include "abi.h"

#define __array(name, val) typeof(val) *name[]
#define __noinline __attribute__((noinline))

#define BPF_ANY 0
#define BPF_F_NO_PREALLOC 1
#define BPF_SK_STORAGE_GET_F_CREATE 1
#define BPF_MAP_TYPE_ARRAY_OF_MAPS 12
#define BPF_MAP_TYPE_SK_STORAGE 24
#define BPF_SOCK_OPS_TCP_CONNECT_CB 3
#define BPF_SOCK_OPS_ACTIVE_ESTABLISHED_CB 4
#define BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB 5
#define BPF_SOCK_OPS_STATE_CB 10
#define BPF_SOCK_OPS_STATE_CB_FLAG 4
#define BPF_TCP_CLOSE 7
#define TASK_COMM_LEN 16

struct bpf_sock_ops {
	__u32 op;
	__u32 args[4];
	__u32 family;
	__u32 remote_ip4;
	__u32 local_ip4;
	__u32 remote_ip6[4];
	__u32 local_ip6[4];
	__u32 remote_port;	/* network byte order, all 32 bits */
	__u32 local_port;	/* host byte order */
	__u32 is_fullsock;
	__u32 snd_cwnd;
	__u32 srtt_us;
	__u32 cb_flags;
	__u32 state;
	__u32 rtt_min;
	__u32 snd_ssthresh;
	__u32 rcv_nxt;
	__u32 snd_nxt;
	__u32 unused[19];
	struct bpf_sock *sk;
};

static long (*const bpf_map_update_elem)(void *map, const void *key, const void *value, __u64 flags) = (void *)2;
static long (*const bpf_map_delete_elem)(void *map, const void *key) = (void *)3;
static struct task_struct *(*const bpf_get_current_task)(void) = (void *)35;
static __u64 (*const bpf_get_socket_cookie)(void *ctx) = (void *)46;
static long (*const bpf_sock_ops_cb_flags_set)(void *ctx, int flags) = (void *)59;
static void *(*const bpf_sk_storage_get)(void *map, struct bpf_sock *sk, void *value, __u64 flags) = (void *)107;
static long (*const bpf_probe_read_kernel)(void *dst, __u32 size, const void *src) = (void *)113;
static long (*const bpf_probe_read_kernel_str)(void *dst, __u32 size, const void *src) = (void *)115;

/* The loader takes the offsets of these fields from the kernel's BTF. */
#define __relocated __attribute__((preserve_access_index))

struct ns_common {
	unsigned int inum;
} __relocated;

struct net {
	struct ns_common ns;
} __relocated;

struct pid_namespace {
	struct task_struct *child_reaper;
	struct ns_common ns;
} __relocated;

struct nsproxy {
	struct pid_namespace *pid_ns_for_children;
	struct net *net_ns;
} __relocated;

struct task_struct {
	int tgid;
	struct task_struct *real_parent;
	char comm[TASK_COMM_LEN];
	struct nsproxy *nsproxy;
} __relocated;

/* Reads a field of a kernel structure. A fault yields zero. */
#define READ(field) ({							\
	typeof(field) value;						\
	bpf_probe_read_kernel(&value, sizeof(value), &(field));		\
	value;								\
})

#endif
