package dns

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/miekg/dns"
	"google.golang.org/grpc/codes"

	"trivet/internal/dnsutil"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/proto/telepresence/manager"
)

const (
	// resolveTimeout bounds one query. Telepresence clients wait 8s in total.
	resolveTimeout = 4 * time.Second
	// ttlSeconds is the TTL that the Telepresence manager puts on every record.
	ttlSeconds = 4
	// headerLen is the size of a DNS message header (RFC 1035, section 4.1.1).
	headerLen = 12
)

var errUnsupported = errors.New("unsupported DNS record type")

// An Upstream is a source of DNS records.
type Upstream interface {
	// Lookup returns the records of type qtype for a fully qualified name. An
	// unknown name has no records and is not an error. The caller owns the result.
	Lookup(ctx context.Context, name string, qtype uint16) ([]dns.RR, error)
}

// A Resolver answers queries from an Upstream and from the workloads in a Scope.
type Resolver struct{ upstream Upstream }

// NewResolver returns a Resolver. If upstream is nil, it uses the hosts file and
// the name servers in /etc/resolv.conf.
func NewResolver(upstream Upstream) *Resolver {
	if upstream == nil {
		upstream = &client{resolvConf: "/etc/resolv.conf"}
	}
	return &Resolver{upstream: upstream}
}

// Query resolves name, which must satisfy [ValidName]. An unknown name yields an
// NXDOMAIN response. Pass errors to [Failure].
func (r *Resolver) Query(ctx context.Context, scope Scope, name string, qtype uint16) (*manager.DNSResponse, error) {
	records, err := r.search(ctx, scope, name, qtype)
	if err != nil {
		return nil, err
	}
	if len(records) == 0 {
		return &manager.DNSResponse{RCode: dns.RcodeNameError}, nil
	}
	// A name with only the other address family exists but has an empty answer.
	msg := dns.Msg{Answer: filterType(records, qtype)}
	for _, rr := range msg.Answer {
		*rr.Header() = newHeader(name, qtype)
	}
	wire, err := msg.Pack()
	if err != nil {
		return nil, fmt.Errorf("encode records of %s: %w", name, err)
	}
	// The contract carries uncompressed records without a message header.
	return &manager.DNSResponse{Rrs: wire[headerLen:]}, nil
}

// Addresses returns the IP addresses of name, or none if it is unknown.
func (r *Resolver) Addresses(ctx context.Context, scope Scope, name string) ([]netip.Addr, error) {
	records, err := r.search(ctx, scope, name, dns.TypeA)
	return dnsutil.Addresses(records), err
}

// search returns the records of the first candidate for name that has any, or else
// the records of a workload. A failed lookup takes precedence over an unknown name.
func (r *Resolver) search(ctx context.Context, scope Scope, name string, qtype uint16) ([]dns.RR, error) {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	var firstErr error
	for _, candidate := range slices.DeleteFunc(scope.candidates(name), scope.Hides) {
		if firstErr != nil && candidate != name {
			continue // the cluster domain is failing; leave time for the name itself
		}
		records, err := r.lookup(ctx, candidate, qtype)
		if records = slices.DeleteFunc(records, scope.hidesRecord); err == nil && len(records) > 0 {
			return records, nil
		}
		firstErr = cmp.Or(firstErr, err)
	}
	// Outside Kubernetes, no name server knows the workloads. After a timeout, a
	// Service of the same name may exist.
	if (qtype == dns.TypeA || qtype == dns.TypeAAAA) && !isTimeout(firstErr) {
		if addrs := scope.WorkloadAddrs(name); len(addrs) > 0 {
			return toRecords(name, addrs), nil
		}
	}
	return nil, firstErr
}

func isTimeout(err error) bool {
	netErr, ok := errors.AsType[net.Error](err)
	return ok && netErr.Timeout()
}

// lookup resolves one candidate. For A and AAAA it returns both families.
func (r *Resolver) lookup(ctx context.Context, name string, qtype uint16) ([]dns.RR, error) {
	switch qtype {
	case dns.TypeA, dns.TypeAAAA:
		addrs, err := r.lookupAddrs(ctx, name)
		return toRecords(name, addrs), err
	case dns.TypeCNAME:
		if records, err := r.upstream.Lookup(ctx, name, qtype); err != nil || len(records) > 0 {
			return records, err
		}
		// As in net.LookupCNAME, a host without an alias is its own canonical name.
		if addrs, err := r.lookupAddrs(ctx, name); len(addrs) == 0 {
			return nil, err
		}
		return []dns.RR{&dns.CNAME{Hdr: newHeader(name, qtype), Target: name}}, nil
	case dns.TypeMX, dns.TypeNS, dns.TypePTR, dns.TypeSRV, dns.TypeTXT:
		return r.upstream.Lookup(ctx, name, qtype)
	}
	return nil, fmt.Errorf("%w %s", errUnsupported, dns.Type(qtype))
}

// lookupAddrs returns the sorted addresses of both families. It fails if either
// lookup does, rather than return a partial result.
func (r *Resolver) lookupAddrs(ctx context.Context, name string) ([]netip.Addr, error) {
	var (
		wg   panics.Group
		v6   []dns.RR
		err6 error
	)
	wg.Go(func() { v6, err6 = r.upstream.Lookup(ctx, name, dns.TypeAAAA) })
	v4, err4 := r.upstream.Lookup(ctx, name, dns.TypeA)
	wg.Wait()
	if err := cmp.Or(err4, err6); err != nil {
		return nil, err
	}
	addrs := dnsutil.Addresses(append(v4, v6...))
	slices.SortFunc(addrs, netip.Addr.Compare)
	return slices.Compact(addrs), nil
}

// Failure converts a Resolver error to the two forms in the Telepresence contract:
// a DNS response code and a gRPC status. The client's version selects one.
func Failure(err error) (rcode int32, status error) {
	const hint = "check that the server can reach its name servers"
	dnsErr, isDNS := errors.AsType[*net.DNSError](err)
	switch {
	case errors.Is(err, errUnsupported):
		return dns.RcodeNotImplemented, errs.Errorf(codes.Unimplemented, "%w", err)
	case isTimeout(err), errors.Is(err, context.DeadlineExceeded):
		return dns.RcodeServerFailure, errs.Errorf(codes.DeadlineExceeded, "%w", err).WithHint(hint)
	case isDNS && dnsErr.IsTemporary, errors.Is(err, context.Canceled):
		return dns.RcodeServerFailure, errs.Errorf(codes.Unavailable, "%w", err).WithHint(hint)
	}
	return dns.RcodeServerFailure, errs.Errorf(codes.Internal, "%w", err)
}
