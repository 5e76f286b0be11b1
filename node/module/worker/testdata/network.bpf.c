/* Programs that record the length of each packet. The test compiles them. */
#include "trivet.h"

char LICENSE[] SEC("license") = "GPL";

TRIVET_EVENTS(events, 1 << 16);

static __always_inline int record(__u64 length, int verdict)
{
	trivet_output(&events, &length, sizeof(length));
	return verdict;
}

SEC("socket") int on_socket(struct __sk_buff *skb) { return record(skb->len, 0); }
SEC("tcx/ingress") int on_tcxIngress(struct __sk_buff *skb) { return record(skb->len, -1); }
SEC("xdp") int on_xdp(struct xdp_md *ctx) { return record(ctx->data_end - ctx->data, XDP_PASS); }
