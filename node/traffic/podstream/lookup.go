//go:build linux

package podstream

import (
	"context"
	"errors"
	"math"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/miekg/dns"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/dnsutil"
	"trivet/internal/errs"
	"trivet/node/traffic/podnet"
	"trivet/node/workload"
	"trivet/tunnel/carrier"
)

// lookupTimeout is below the 5 s after which the C library repeats a query.
const lookupTimeout = 4 * time.Second

// outsideTTL is how long a client need not ask about a top-level domain, in seconds.
const outsideTTL = 60

// maxTargetBytes bounds the names from one response about which the manager is asked. It fits
// the SRV records of a full response, whose targets cannot be compressed.
const maxTargetBytes = dns.MaxMsgSize

// serveLookup answers a DNS question. The names of namespaces that the user may not list
// do not exist.
func (s *Server) serveLookup(ctx context.Context, st *carrier.Stream, pod *workload.Pod) error {
	req := st.Request().GetPod().GetLookup()
	qtype := uint16(req.GetType())
	if !dns.IsFqdn(req.GetName()) || req.GetType() > math.MaxUint16 || qtype == dns.TypeAXFR || qtype == dns.TypeIXFR {
		return errs.Errorf(codes.InvalidArgument, "invalid DNS query: name %q, type %d", req.GetName(), req.GetType())
	}
	msg, err := s.resolve(ctx, st, pod, req.GetName(), qtype)
	if err != nil {
		return err
	}
	msg.Compress = true
	wire, err := msg.Pack()
	if err != nil {
		return err
	}
	return reply(ctx, st, wire)
}

// resolve tries the workloads, and then the pod's hosts file and name servers.
func (s *Server) resolve(ctx context.Context, st *carrier.Stream, pod *workload.Pod, name string, qtype uint16) (*dns.Msg, error) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	network, req := podnet.Of(pod), st.Request().GetPod()
	admission, err := s.askManager(ctx, st, pod, req, network.Candidates(ctx, name))
	if err != nil {
		return nil, err
	}
	// Elsewhere the pod may share the node's files, which do not describe the cluster.
	usePod := pod.Kubernetes || req.GetLookup().GetExternal()
	ips := parseAddresses(admission.GetAddresses())
	if len(ips) == 0 && usePod {
		ips, err = network.LookupHosts(ctx, name)
		if err != nil {
			return nil, err
		}
	}
	if len(ips) > 0 {
		return dnsutil.AddressResponse(name, qtype, ips), nil
	}
	if !usePod {
		return dnsutil.NameError(), nil
	}
	q := question{pod: pod, network: network, name: name, qtype: qtype}
	resp, err := q.search(ctx, admission.GetNames())
	if err != nil {
		return nil, err
	}
	if resp != nil {
		return s.removeHidden(ctx, st, pod, resp.Answer)
	}
	if err := ctx.Err(); err != nil {
		return nil, err // the pod's files may not have been read
	}
	msg := dnsutil.NameError()
	if domain := dnsutil.TopLevel(name); !req.GetLookup().GetExternal() && s.isOutside(ctx, st, pod, domain) {
		header := dns.RR_Header{Name: domain, Rrtype: dns.TypeSOA, Class: dns.ClassINET, Ttl: outsideTTL}
		msg.Ns = []dns.RR{&dns.SOA{Hdr: header, Ns: ".", Mbox: "."}}
	}
	return msg, nil
}

// parseAddresses returns the valid IP addresses among texts.
func parseAddresses(texts []string) (ips []netip.Addr) {
	for _, text := range texts {
		if ip, err := netip.ParseAddr(text); err == nil {
			ips = append(ips, ip)
		}
	}
	return ips
}

// A question is a lookup that goes to the name servers of a pod.
type question struct {
	pod     *workload.Pod
	network podnet.Network
	name    string
	qtype   uint16
}

// search returns the response for the first candidate that exists, or nil. Its records have the name that
// was asked for in place of the candidate.
func (q question) search(ctx context.Context, candidates []string) (*dns.Msg, error) {
	servers := q.network.ReadResolvConf(ctx).Servers
	for _, candidate := range candidates {
		resp, err := dnsutil.Exchange(ctx, q.network.DialContext, servers, candidate, q.qtype)
		if _, unanswered := errors.AsType[net.Error](err); unanswered && q.pod.Kubernetes {
			addresses := strings.Join(servers, ", ")
			return nil, errs.Errorf(codes.Unavailable, "the cluster's DNS does not answer pod %s at %s", q.pod.Name, addresses).
				WithHint("a likely cause is a NetworkPolicy that denies this pod's egress; otherwise IP addresses still work, " +
					"and an administrator can check the DNS pods with: kubectl -n kube-system get pods -l k8s-app=kube-dns")
		}
		if err != nil {
			return nil, errs.Errorf(codes.Unavailable, "look up %s in pod %s: %w", candidate, q.pod.Name, err)
		}
		// The name of a namespace exists without records, and must not end the search.
		noAddresses := resp.Rcode == dns.RcodeNameError ||
			(len(resp.Answer) == 0 && !hasAddresses(ctx, q.network, servers, candidate, q.qtype))
		if noAddresses {
			continue
		}
		renameRecords(resp.Answer, candidate, q.name)
		return resp, nil
	}
	return nil, nil
}

func renameRecords(records []dns.RR, from, to string) {
	for _, rr := range records {
		if strings.EqualFold(rr.Header().Name, from) {
			rr.Header().Name = to
		}
	}
}

// isOutside reports whether the user can resolve no name of a top-level domain in the
// cluster. No fixed list would do: "data" and "shop" are namespaces as well as domains.
func (s *Server) isOutside(ctx context.Context, st *carrier.Stream, pod *workload.Pod, domain string) bool {
	network := podnet.Of(pod)
	admission, err := s.askManager(ctx, st, pod, st.Request().GetPod(), network.Candidates(ctx, domain))
	return err == nil && network.LacksDomain(ctx, domain, admission.GetNames())
}

// hasAddresses reports whether a name that has no records of type absent may be a host.
func hasAddresses(ctx context.Context, network podnet.Network, servers []string, name string, absent uint16) bool {
	return slices.ContainsFunc([]uint16{dns.TypeA, dns.TypeAAAA}, func(qtype uint16) bool {
		if qtype == absent {
			return false
		}
		resp, err := dnsutil.Exchange(ctx, network.DialContext, servers, name, qtype)
		return err != nil || len(resp.Answer) > 0
	})
}

// removeHidden returns a response with the records that name nothing hidden from the user.
func (s *Server) removeHidden(ctx context.Context, st *carrier.Stream, pod *workload.Pod, records []dns.RR) (*dns.Msg, error) {
	var targets []string
	size := 0
	for _, rr := range records {
		if name := targetOf(rr); name != "" {
			targets = append(targets, name)
			size += len(name)
		}
	}
	if size > maxTargetBytes {
		return nil, errs.Errorf(codes.ResourceExhausted, "the names in the response take more than %d bytes", maxTargetBytes)
	}
	if len(targets) > 0 {
		req := proto.CloneOf(st.Request().GetPod())
		req.GetLookup().External = true
		admission, err := s.askManager(ctx, st, pod, req, targets)
		if err != nil {
			return nil, err
		}
		visible := slices.Sorted(slices.Values(admission.GetNames()))
		records = slices.DeleteFunc(records, func(rr dns.RR) bool {
			_, found := slices.BinarySearch(visible, targetOf(rr))
			return targetOf(rr) != "" && !found
		})
		if len(records) == 0 {
			return dnsutil.NameError(), nil
		}
	}
	return &dns.Msg{Answer: records}, nil
}

func targetOf(rr dns.RR) string {
	switch rr := rr.(type) {
	case *dns.PTR:
		return rr.Ptr
	case *dns.SRV:
		return rr.Target
	}
	return ""
}
