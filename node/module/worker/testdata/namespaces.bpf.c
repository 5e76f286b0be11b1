/* Programs that record a port and its network namespace. The test compiles them. */
#include "vmlinux.h"
#include "trivet.h"

char LICENSE[] SEC("license") = "GPL";

TRIVET_EVENTS(events, 1 << 16);

struct row {
	__u32 netns, port;
};

const volatile __u16 port;

SEC("socket") int on_packet(struct __sk_buff *skb)
{
	__u8 destination[2] = {};
	bpf_skb_load_bytes(skb, 14 + 20 + 2, destination, sizeof(destination));
	struct row r = {skb->cb[0], destination[0] << 8 | destination[1]};
	if (r.port == port)
		trivet_output(&events, &r, sizeof(r));
	return 0;
}

SEC("iter/tcp") int on_socket(struct bpf_iter__tcp *ctx)
{
	struct sock_common *sk = ctx->sk_common;
	if (!sk || sk->skc_num != port)
		return 0;
	struct row r = {BPF_CORE_READ(sk, skc_net.net, ns.inum), sk->skc_num};
	bpf_seq_write(ctx->meta->seq, &r, sizeof(r));
	return 0;
}
