/* SPDX-License-Identifier: GPL-2.0 */
/* Measures the time from handing a block request to the driver until its completion. */
#include "trivet/histogram.h"
#include "trivet/sweep.h"
#include "trivet/task.h"

#define DISK_NAME_LEN 32
#define REQ_OP_MASK 0xff

const volatile char disk[DISK_NAME_LEN] = "";
const volatile bool per_process = true;
const volatile u32 stall_seconds = 5;

struct blkcg {
	struct {
		struct cgroup *cgroup;
	} css;
} KERNEL;

struct blkcg_gq {
	struct blkcg *blkcg;
} KERNEL;

struct bio {
	struct blkcg_gq *bi_blkg;
} KERNEL;

struct gendisk {
	char disk_name[DISK_NAME_LEN];
} KERNEL;

struct request_queue {
	struct gendisk *disk;
} KERNEL;

enum mq_rq_state { MQ_RQ_IDLE, MQ_RQ_IN_FLIGHT };

struct request {
	struct request_queue *q;
	u32 cmd_flags;
	unsigned int __data_len;
	struct bio *bio;
	enum mq_rq_state state;
} KERNEL;

/* REQ_OP_* in include/linux/blk_types.h. The values after discard vary between versions. */
enum operation { read, write, flush, discard, other };
#define REQ_OP_DRV_IN 34 /* the first of the driver commands, which are not I/O */

enum outcome { ok, error, timeout, no_space, unsupported, stalled };

struct key {
	trivet_cgroup cgroup;
	trivet_pid pid;
	char command[TASK_COMM_LEN];
	char disk[DISK_NAME_LEN];
	enum operation operation;
	enum outcome outcome;
	u32 padding; /* is part of a key, and must be zero */
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 8192);
	__type(key, struct key);
	__type(value, struct histogram);
} latencies SEC(".maps");

/* Any task may dispatch a queued request, so the issuer of its first bio is recorded at
 * submission. The key is the bio's address. Entries are overwritten or evicted. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 32768);
	__type(key, u64);
	__type(value, struct key);
} issuers SEC(".maps");

struct flight {
	u64 start;
	bool requeued, stalled;
	struct key key;
};

/* The requests that drivers are processing, by address. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 16384);
	__type(key, u64);
	__type(value, struct flight);
} in_flight SEC(".maps");

/* charged_cgroup returns the cgroup to which the v2 I/O controller charges bio, or 0. */
static __always_inline trivet_cgroup charged_cgroup(struct bio *bio)
{
	struct cgroup *cgroup;

	if (!bpf_core_field_exists(bio->bi_blkg))
		return 0;
	cgroup = BPF_CORE_READ(bio, bi_blkg, blkcg, css.cgroup);
	return BPF_CORE_READ(cgroup, root, hierarchy_id) ? 0 : BPF_CORE_READ(cgroup, kn, id);
}

static __always_inline int record_issuer(struct bio *bio)
{
	struct key issuer = {.cgroup = bpf_get_current_cgroup_id()};
	u64 address = (u64)bio;

	/* Kernel threads submit writeback and throttled I/O on behalf of a cgroup. */
	if (bpf_get_current_task_btf()->flags & PF_KTHREAD) {
		issuer.cgroup = charged_cgroup(bio);
	} else if (per_process) {
		issuer.pid = current_pid();
		read_current_command(issuer.command);
	}
	bpf_map_update_elem(&issuers, &address, &issuer, BPF_ANY);
	return 0;
}

SEC("tp_btf/block_getrq")
int BPF_PROG(on_new_request, struct bio *bio)
{
	return record_issuer(bio);
}

SEC("tp_btf/block_bio_frontmerge")
int BPF_PROG(on_front_merge, struct bio *bio)
{
	return record_issuer(bio);
}

static __always_inline bool is_selected(const char name[DISK_NAME_LEN])
{
	for (int i = 0; disk[0] && i < DISK_NAME_LEN; i++) {
		if (name[i] != disk[i])
			return false;
	}
	return true;
}

SEC("tp_btf/block_rq_issue")
int BPF_PROG(on_issue, struct request *request)
{
	struct flight f = {.start = bpf_ktime_get_ns()};
	u32 operation = request->cmd_flags & REQ_OP_MASK;
	struct bio *bio = BPF_CORE_READ(request, bio);
	u64 address = (u64)request;
	struct key *issuer = bpf_map_lookup_elem(&issuers, &bio);
	struct flight *earlier = bpf_map_lookup_elem(&in_flight, &address);

	if (earlier && earlier->requeued) { /* the time counts from the first attempt */
		earlier->requeued = false;
		return 0;
	}
	if (issuer)
		f.key = *issuer;
	else
		f.key.cgroup = charged_cgroup(bio);
	BPF_CORE_READ_STR_INTO(&f.key.disk, request, q, disk, disk_name);
	if (operation >= REQ_OP_DRV_IN || !is_selected(f.key.disk) || trivet_skips(f.key.cgroup, f.key.pid))
		return 0;
	f.key.operation = operation < other ? operation : other;
	if (bpf_map_update_elem(&in_flight, &address, &f, BPF_ANY))
		trivet_lost();
	return 0;
}

SEC("tp_btf/block_rq_requeue")
int BPF_PROG(on_requeue, struct request *request)
{
	u64 address = (u64)request;
	struct flight *f = bpf_map_lookup_elem(&in_flight, &address);

	if (f)
		f->requeued = true;
	return 0;
}

/* classify takes a blk_status_t, or the negative error number of kernels before 5.16. */
static __always_inline enum outcome classify(s8 status)
{
	switch (status) {
	case 0:
		return ok;
	case 1:
	case -95:
		return unsupported;
	case 2:
	case -110:
		return timeout;
	case 3:
	case -28:
		return no_space;
	}
	return error;
}

SEC("tp_btf/block_rq_complete")
int BPF_PROG(on_complete, struct request *request, int status, unsigned int bytes)
{
	u64 address = (u64)request;
	struct flight *f = bpf_map_lookup_elem(&in_flight, &address);

	if (!f)
		return 0;
	if (status)
		f->key.outcome = classify(status);
	if (bytes < request->__data_len) /* a request may complete in parts */
		return 0;
	histogram_add(&latencies, &f->key, bpf_ktime_get_ns() - f->start);
	bpf_map_delete_elem(&in_flight, &address);
	return 0;
}

/* report_stall counts a request once if it takes too long. A disk that hangs completes none. */
static long report_stall(void *map, u64 *address, struct flight *f, u64 *now)
{
	struct request *request = (void *)*address;
	s64 age = *now - f->start;
	struct key key = f->key;

	if (f->stalled || age < (s64)(stall_seconds * SECOND))
		return 0;
	if (!f->requeued && BPF_CORE_READ(request, state) != MQ_RQ_IN_FLIGHT) /* its completion was missed */
		return 0;
	f->stalled = true;
	key.outcome = stalled;
	histogram_add(&latencies, &key, age);
	return 0;
}

SWEEP(on_sweep, in_flight, report_stall)

char LICENSE[] SEC("license") = "GPL";
