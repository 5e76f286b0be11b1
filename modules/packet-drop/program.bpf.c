/* SPDX-License-Identifier: GPL-2.0 */
/* Counts the IP packets that the kernel drops. Drops come in floods, so it emits no events. */
#include "trivet/socket.h"

#define ETH_P_IP 0x0800
#define ETH_P_IPV6 0x86dd
#define IP_FRAGMENT_OFFSET 0x1fff

const volatile u16 port = 0;

/* The numbers of the kernel's reasons change with each release, so the loader supplies them. */
#define FAULTS(X)                                                                                            \
	X(NOT_SPECIFIED) X(NO_SOCKET) X(SOCKET_FILTER) X(SOCKET_RCVBUFF) X(SOCKET_BACKLOG) X(PROTO_MEM)      \
	X(NOMEM) X(NETFILTER_DROP) X(BPF_CGROUP_EGRESS) X(TC_INGRESS) X(TC_EGRESS) X(XDP) X(XFRM_POLICY)     \
	X(IP_RPFILTER) X(IP_INNOROUTES) X(IP_OUTNOROUTES) X(IP_INADDRERRORS) X(IP_INHDR) X(OTHERHOST)        \
	X(IP_CSUM) X(TCP_CSUM) X(UDP_CSUM) X(PKT_TOO_BIG) X(FRAG_REASM_TIMEOUT) X(NEIGH_FAILED)              \
	X(NEIGH_QUEUEFULL) X(NEIGH_CREATEFAIL) X(QDISC_DROP) X(CPU_BACKLOG) X(FULL_RING)                     \
	X(TCP_LISTEN_OVERFLOW) X(TCP_ZEROWINDOW) X(TCP_OFO_DROP) X(TCP_OFO_QUEUE_PRUNE) X(TCP_RFC7323_PAWS)  \
	X(TCP_INVALID_SEQUENCE)
/* Healthy connections free duplicates, resets and unread data in the same way. */
#define ROUTINE(X)                                                                                           \
	X(QUEUE_PURGE) X(SOCKET_CLOSE) X(TCP_OLD_DATA) X(TCP_OLD_SEQUENCE) X(TCP_OLD_ACK) X(TCP_OFOMERGE)    \
	X(TCP_RESET) X(TCP_CLOSE) X(TCP_ABORT_ON_DATA) X(TCP_RFC7323_PAWS_ACK)

#define OWN_NAME(name) name,
#define KERNEL_NAME(name) SKB_DROP_REASON_##name,
enum reason { FAULTS(OWN_NAME) OTHER, NO_FAULT };
enum skb_drop_reason { FAULTS(KERNEL_NAME) ROUTINE(KERNEL_NAME) };

enum protocol { ICMP = 1, TCP = 6, UDP = 17, ICMPV6 = 58 };

/* The tracepoint has the reason since Linux 5.17, and the receiving socket since 6.11. */
struct trace_event_raw_kfree_skb {
	enum skb_drop_reason reason;
	void *rx_sk;
} KERNEL;

struct net {
	struct {
		unsigned int inum;
	} ns;
} KERNEL;

struct net_device {
	struct {
		struct net *net;
	} nd_net;
} KERNEL;

struct sock_common___net {
	struct {
		struct net *net;
	} skc_net;
} KERNEL;

struct sk_buff {
	struct net_device *dev;
	struct sock *sk;
	__be16 protocol;
	u16 network_header;
	unsigned char *head;
} KERNEL;

struct key {
	trivet_cgroup cgroup;
	u64 netns_id;
	u64 location[2]; /* a stack of one frame */
	trivet_ip source_ip;
	trivet_ip destination_ip;
	enum reason reason;
	enum protocol protocol;
	u64 destination_port; /* so wide that the key has no padding */
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 16384);
	__type(key, struct key);
	__type(value, u64);
} drops SEC(".maps");

static __always_inline enum reason translate(u32 reason)
{
#define IS(name)                                                                  \
	(bpf_core_enum_value_exists(enum skb_drop_reason, SKB_DROP_REASON_##name) && \
	 reason == bpf_core_enum_value(enum skb_drop_reason, SKB_DROP_REASON_##name))
#define RETURN_FAULT(name) if (IS(name)) return name;
#define RETURN_ROUTINE(name) if (IS(name)) return NO_FAULT;
	FAULTS(RETURN_FAULT)
	ROUTINE(RETURN_ROUTINE)
	return OTHER;
}

/* read_headers sets the addresses and the protocol, and reports whether the packet is selected. */
static __always_inline bool read_headers(struct key *key, struct sk_buff *skb)
{
	u8 *ip = BPF_CORE_READ(skb, head) + BPF_CORE_READ(skb, network_header), *transport = NULL;
	__be16 type = BPF_CORE_READ(skb, protocol), ports[2] = {};
	u8 header[40] __attribute__((aligned(8)));

	bpf_probe_read_kernel(header, sizeof(header), ip);
	if (type == bpf_htons(ETH_P_IP) && header[0] >> 4 == 4) { /* RFC 791, section 3.1 */
		key->protocol = header[9];
		set_ipv4(key->source_ip, *(__be32 *)(header + 12));
		set_ipv4(key->destination_ip, *(__be32 *)(header + 16));
		if (!(*(__be16 *)(header + 6) & bpf_htons(IP_FRAGMENT_OFFSET)))
			transport = ip + 4 * (header[0] & 0xf);
	} else if (type == bpf_htons(ETH_P_IPV6) && header[0] >> 4 == 6) { /* RFC 8200, section 3 */
		key->protocol = header[6];
		__builtin_memcpy(key->source_ip, header + 8, sizeof(trivet_ip));
		__builtin_memcpy(key->destination_ip, header + 24, sizeof(trivet_ip));
		transport = ip + sizeof(header);
	} else {
		return false;
	}
	if (transport && (key->protocol == TCP || key->protocol == UDP))
		bpf_probe_read_kernel(ports, sizeof(ports), transport);
	key->destination_port = bpf_ntohs(ports[1]);
	return !port || port == key->destination_port || port == bpf_ntohs(ports[0]);
}

SEC("raw_tp/kfree_skb")
int BPF_PROG(on_drop, struct sk_buff *skb, u64 location)
{
	struct key key = {.location = {location}, .reason = NOT_SPECIFIED};
	struct sock *sk = BPF_CORE_READ(skb, sk);
	u64 *packets, zero = 0;
	u8 state;

	if (bpf_core_field_exists(struct trace_event_raw_kfree_skb, reason))
		key.reason = translate(ctx[2]);
	if (key.reason == NO_FAULT || !read_headers(&key, skb))
		return 0;
	if (bpf_core_field_exists(struct trace_event_raw_kfree_skb, rx_sk) && ctx[3])
		sk = (void *)ctx[3];
	state = BPF_CORE_READ(sk, __sk_common.skc_state);
	if (state != TIME_WAIT && state <= CLOSING) /* the others are too short to have a cgroup */
		key.cgroup = socket_cgroup(sk);
	if (trivet_skips(key.cgroup, 0))
		return 0;
	if (sk)
		key.netns_id = BPF_CORE_READ((struct sock_common___net *)sk, skc_net.net, ns.inum);
	else
		key.netns_id = BPF_CORE_READ(skb, dev, nd_net.net, ns.inum);
	packets = bpf_map_lookup_elem(&drops, &key);
	if (!packets) {
		bpf_map_update_elem(&drops, &key, &zero, BPF_NOEXIST);
		packets = bpf_map_lookup_elem(&drops, &key);
	}
	if (packets)
		__sync_fetch_and_add(packets, 1);
	else
		trivet_lost();
	return 0;
}

char LICENSE[] SEC("license") = "GPL";
