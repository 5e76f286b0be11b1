/* Records the destination port of each TCP packet over IPv4 that goes to port 18000 or 18001. */
#include "trivet.h"

struct event {
	u32 port;
};

TRIVET_EVENTS(events, 1 << 16);
TRIVET_ROW(struct event);

SEC("socket")
int on_packet(struct __sk_buff *skb)
{
	struct event e;
	u16 port = 0;

	bpf_skb_load_bytes(skb, 14 + 20 + 2, &port, sizeof(port));
	e.port = bpf_ntohs(port);
	if (skb->protocol == bpf_htons(0x0800) && (e.port == 18000 || e.port == 18001))
		trivet_output(&events, &e, sizeof(e));
	return 0;
}

char LICENSE[] SEC("license") = "GPL";
