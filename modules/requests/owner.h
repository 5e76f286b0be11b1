/* SPDX-License-Identifier: GPL-2.0 */
/* The owners of sockets, which are pods, and their shares of the map connections. */
#ifndef REQUESTS_OWNER_H
#define REQUESTS_OWNER_H

#include "trivet/socket.h"

/* An owner may have MIN_SHARE connections while there is any room. */
#define MIN_SHARE 128
/* The bits of an event's connection from OWNER_SHIFT on are a hash of its owner. */
#define OWNER_SHIFT 44
#define MAX_CGROUP_DEPTH 32
/* TOO_DEEP is the pod of the cgroups beyond that depth. */
#define TOO_DEEP (~0ULL)
#define GOLDEN_RATIO 0x9e3779b97f4a7c15

struct kernfs_node___name {
	const char *name;
} KERNEL;

struct cgroup_subsys_state {
	struct cgroup_subsys_state *parent;
} KERNEL;

struct sock_common___net {
	struct {
		void *net;
	} skc_net;
} KERNEL;

struct owner {
	s64 connections;
	u64 refused; /* the time of its last event REFUSED */
};

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 8192);
	__type(key, u64);
	__type(value, struct owner);
} owners SEC(".maps");

/* pods caches the results of find_pod, by the ID of a cgroup. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 4096);
	__type(key, u64);
	__type(value, u64);
} pods SEC(".maps");

/* all_connections is the sum over all owners. */
static s64 all_connections;

#define EACH_BYTE(value) (0x0101010101010101ULL * (value))

/* find_range sets the high bit in the bytes of ASCII text that are from first to last. */
static __always_inline u64 find_range(u64 text, u8 first, u8 last)
{
	return (text + EACH_BYTE(0x80 - first)) & ~(text + EACH_BYTE(0x7f - last));
}

/* names_pod matches the kubelet's names for the cgroup of a pod, such as podUID and
 * kubepods-burstable-podUID.slice, by "pod" and eight hexadecimal digits. A branch for each
 * character would multiply the paths for the verifier. */
__noinline int names_pod(u64 name)
{
	const u64 pod = (u64)('p' | 'o' << 8 | 'd' << 16) << 40;

	for (int i = 0; i < 64; i++) {
		u64 text[3] = {}, digits, mismatch;

		/* Three characters end the first word, and the next eight are the second. */
		if (bpf_probe_read_kernel_str((char *)text + 5, 12, (void *)name + i) < 12)
			return false;
		digits = find_range(text[1], '0', '9') | find_range(text[1], 'a', 'f');
		mismatch = (text[0] ^ pod) | (~digits & EACH_BYTE(0x80));
		barrier_var(mismatch);
		if (!mismatch)
			return true;
	}
	return false;
}

/* find_pod returns the ID of the pod's cgroup above a struct cgroup, or 0. The outermost one
 * counts, because a pod may name the cgroups below its own. */
static __always_inline u64 find_pod(u64 cgroup)
{
	u64 pod = 0;

	for (int i = 0; i < MAX_CGROUP_DEPTH && cgroup; i++) {
		struct kernfs_node *node = BPF_CORE_READ((struct cgroup *)cgroup, kn);

		if (names_pod((u64)BPF_CORE_READ((struct kernfs_node___name *)node, name)))
			pod = BPF_CORE_READ(node, id);
		cgroup = (u64)BPF_CORE_READ((struct cgroup_subsys_state *)cgroup, parent); /* its first member */
	}
	return cgroup ? TOO_DEEP : pod;
}

/* find_owner identifies the pod of a socket. If its cgroup shows none, as with cgroup v1, each
 * pair of a cgroup and a network namespace is an owner. The result is not 0. */
__noinline u64 find_owner(u64 sk)
{
	struct cgroup *cgroup = BPF_CORE_READ((struct sock *)sk, sk_cgrp_data.cgroup);
	u64 id = BPF_CORE_READ(cgroup, kn, id), pod;
	u64 *cached = bpf_map_lookup_elem(&pods, &id);

	if (cached) {
		pod = *cached;
	} else {
		pod = find_pod((u64)cgroup);
		bpf_map_update_elem(&pods, &id, &pod, BPF_ANY);
	}
	return pod ?: (id * GOLDEN_RATIO + (u64)BPF_CORE_READ((struct sock_common___net *)sk, skc_net.net)) | 1;
}

/* tag_with_owner replaces the high bits of an ID, so that the decoder can share its memory by owner. */
static __always_inline u64 tag_with_owner(u64 id, u64 owner)
{
	const u64 low = (1ULL << OWNER_SHIFT) - 1;

	return (owner * GOLDEN_RATIO & ~low) | (id & low);
}

/* has_room reports whether an owner may add a connection to a map of the given capacity. One
 * owner can fill half of it, and all together three quarters. The rest is for MIN_SHARE. */
static __always_inline bool has_room(struct owner *o, s64 capacity)
{
	if (o->connections < MIN_SHARE)
		return all_connections < capacity;
	return 4 * all_connections + 2 * o->connections < 3 * capacity;
}

/* count_connection records that an owner has one connection more or less. */
static __always_inline void count_connection(u64 owner, s64 change)
{
	struct owner *o = bpf_map_lookup_elem(&owners, &owner);

	__sync_fetch_and_add(&all_connections, change);
	if (o && o->connections + change >= 0) /* o may have been evicted and added again */
		__sync_fetch_and_add(&o->connections, change);
}

#endif
