package client

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"net"
	"net/netip"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/sys/sockutil"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// Dial connects from the pod over "tcp" or "udp". A loopback address stands for the pod
// itself. It requires [VerbConnect] on the workload and on the destination, and the
// connection is reset if either is revoked.
//
// A TCP connection has a CloseWrite method. A UDP connection carries one datagram per
// call, allows one reader at a time, and ends after an idle minute or a timeout.
func (p *Pod) Dial(ctx context.Context, network string, to netip.AddrPort) (net.Conn, error) {
	if network != "tcp" && network != "udp" {
		return nil, errs.Errorf(codes.InvalidArgument, "invalid network %q: must be tcp or udp", network)
	}
	req := &carrierv1.PodDial{Address: netip.AddrPortFrom(to.Addr().Unmap(), to.Port()).String(), Udp: network == "udp"}
	st, err := p.openStream(ctx, &carrierv1.PodStream{Action: &carrierv1.PodStream_Dial{Dial: req}})
	switch {
	case errs.Reason(err) == "OUTBOUND_NOT_ALLOWED":
		return nil, errs.From(err).WithHint("%s", p.explainRefusal(to.Addr().Unmap()))
	case err != nil:
		return nil, err
	case req.GetUdp():
		return datagramConn{st}, nil
	}
	return st, nil
}

// DialApplication connects to a TCP port of the pod itself. Unlike those of [Pod.Dial] and
// [Pod.DialPort], the connection never reaches an intercept. It requires [VerbConnect].
func (p *Pod) DialApplication(ctx context.Context, port uint16) (net.Conn, error) {
	if p.SubstituteWorkload() != "" {
		return nil, errs.Errorf(codes.FailedPrecondition, "%s has no pods", p.opts.Workload)
	}
	req := &carrierv1.PodDial{Address: fmt.Sprint("127.0.0.1:", port), BypassIntercepts: true}
	st, err := p.openStream(ctx, &carrierv1.PodStream{Action: &carrierv1.PodStream_Dial{Dial: req}})
	if err != nil {
		return nil, err
	}
	return st, nil
}

// CountRoundTrips calls during, and returns the round trips that the whole pod has made over TCP
// meanwhile, by the peer's port. It returns nil if the node cannot count them all, as in a busy
// pod, and calls during in any case. It requires [VerbConnect].
func (p *Pod) CountRoundTrips(ctx context.Context, during func()) map[uint32]uint32 {
	counts := new(carrierv1.PodRoundTrips)
	st, err := p.openStream(ctx, &carrierv1.PodStream{Action: &carrierv1.PodStream_RoundTrips{RoundTrips: new(carrierv1.PodRoundTrips)}})
	during()
	if err != nil || cmp.Or(st.CloseWrite(), readReply(ctx, st, counts)) != nil {
		return nil
	}
	return counts.GetByPort()
}

// A PodNetwork describes the addresses that a [Pod] can be expected to reach.
type PodNetwork struct {
	// Namespace is that of the pod.
	Namespace string
	// Cluster holds the ranges of pods and Services, and External the ranges outside the cluster
	// that an operator has named. Excluded overrides both.
	Cluster, External, Excluded []netip.Prefix
}

// Network returns the cluster's current network configuration.
func (p *Pod) Network() PodNetwork {
	g := p.currentGrants()
	return PodNetwork{
		Namespace: p.opts.Namespace, Cluster: parseSubnets(g.GetSubnets()), Excluded: parseSubnets(g.GetExcludedSubnets()),
		External: parseSubnets(slices.Concat(g.GetEgressSubnets(), g.GetAlsoSubnets())),
	}
}

func parseSubnets(texts []string) []netip.Prefix { return parseValid(texts, netip.ParsePrefix) }

// parseValid leaves out the texts that parse rejects.
func parseValid[T any](texts []string, parse func(string) (T, error)) (values []T) {
	for _, text := range texts {
		if v, err := parse(text); err == nil {
			values = append(values, v)
		}
	}
	return values
}

// GrantCommand returns the shell command with which an administrator gives the user
// [VerbConnect] in a namespace, which need not exist.
func (p *Pod) GrantCommand(namespace string) string {
	if k := p.pool.kubernetes; k != nil {
		return kube.BindCommand("trivet-connect", namespace, k.Account().User)
	}
	// The hash keeps the command from replacing another user's policy.
	identity := p.pool.source.Credentials().ID.String()
	name := fmt.Sprintf("%.50s-connect-%.4x", namespace, sha256.Sum256([]byte(identity)))
	return fmt.Sprintf("trivet admin policy set %s --identities %s --namespaces %s --allow connect",
		errs.ShellQuote(name), errs.ShellQuote(identity), errs.ShellQuote(namespace))
}

// explainRefusal returns the fix for a refused address. It uses only facts that the user knows
// already, so it does not reveal whether the address is in use.
func (p *Pod) explainRefusal(ip netip.Addr) string {
	if slices.ContainsFunc(p.Network().Cluster, func(subnet netip.Prefix) bool { return subnet.Contains(ip) }) {
		return "a Service must declare this port, and one without a selector needs its endpoints in podEgress; " +
			"for an address of another namespace, an administrator can run: " + p.GrantCommand("NAMESPACE")
	}
	// Both commands replace the list.
	subnets := append(slices.Clone(p.currentGrants().GetEgressSubnets()), netip.PrefixFrom(ip, ip.BitLen()).String())
	list := strings.Join(subnets, ",")
	command := "trivet admin set network/pod-egress " + errs.ShellQuote(list)
	if k := p.pool.kubernetes; k != nil {
		command = fmt.Sprintf("helm upgrade trivet deploy/helm/trivet -n %s --reuse-values --set %s",
			k.Account().ManagerNamespace, errs.ShellQuote("podEgress={"+list+"}"))
	}
	return "an operator can add this address, or its subnet, to podEgress: " + command
}

// Lookup resolves name with the pod's hosts file, search list and name servers. Without
// Kubernetes, it also resolves WORKLOAD[.NAMESPACE]. It requires [VerbConnect].
//
// qtype is a DNS record type, such as 1 for A. The result is a DNS message in the wire format of
// RFC 1035, which a package such as golang.org/x/net/dns/dnsmessage parses.
//
// Its code is NXDOMAIN for names in namespaces that the user may not list and, unless external
// is set, for names outside the cluster's domain. The authority section then has a record if the
// same holds for every name in its domain. Otherwise only the answer section has records.
func (p *Pod) Lookup(ctx context.Context, name string, qtype uint16, external bool) ([]byte, error) {
	req := &carrierv1.PodLookup{Name: strings.TrimSuffix(name, ".") + ".", Type: uint32(qtype), External: external}
	st, err := p.openStream(ctx, &carrierv1.PodStream{Action: &carrierv1.PodStream_Lookup{Lookup: req}})
	if err != nil {
		return nil, err
	}
	defer st.Close()
	defer context.AfterFunc(ctx, func() { st.Reset(ctx.Err()) })()
	return io.ReadAll(io.LimitReader(st, math.MaxUint16)) // the largest DNS message
}

// Flush waits until the current pod's node has received all data written so far.
func (p *Pod) Flush(ctx context.Context) error {
	c := p.currentRoute().carrier
	if c == nil || !p.dialed.Load() {
		return nil
	}
	return c.Flush(ctx)
}

// A datagramConn is the other end of a [carrier.Datagrams].
type datagramConn struct{ net.Conn }

func (c datagramConn) Read(p []byte) (n int, err error) {
	defer c.closeOnError(&err)
	var header [2]byte
	if _, err := io.ReadFull(c.Conn, header[:]); err != nil {
		return 0, err
	}
	size := int(binary.BigEndian.Uint16(header[:]))
	if n, err = io.ReadFull(c.Conn, p[:min(size, len(p))]); err == nil && n < size {
		_, err = io.CopyN(io.Discard, c.Conn, int64(size-n))
	}
	return n, err
}

func (c datagramConn) Write(p []byte) (n int, err error) {
	if len(p) > math.MaxUint16 {
		return 0, sockutil.ErrMessageTooLong
	}
	defer c.closeOnError(&err)
	if _, err := c.Conn.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(p))), p...)); err != nil {
		return 0, err
	}
	return len(p), nil
}

// closeOnError ends a stream that may have stopped in the middle of a datagram.
func (c datagramConn) closeOnError(err *error) {
	if *err != nil {
		_ = c.Close()
	}
}
