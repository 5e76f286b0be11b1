package network

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/miekg/dns"
	"google.golang.org/grpc/codes"

	"trivet/internal/dnsutil"
	"trivet/internal/errs"
	"trivet/local/network/hostsfile"
)

// The steps of a lookup together stay below the timeout in the command's resolv.conf.
const (
	clusterTimeout  = 5 * time.Second
	localTimeout    = 3 * time.Second
	fallbackTimeout = time.Second
)

// Resolve answers a question about a name with a trailing dot. Only the Rcode and the
// Answer of the result are meaningful.
func (r *Router) Resolve(ctx context.Context, name string, qtype uint16) *dns.Msg {
	msg, fromPod, err := r.resolveCached(ctx, name, qtype)
	if err != nil {
		return &dns.Msg{MsgHdr: dns.MsgHdr{Rcode: dns.RcodeServerFailure}}
	}
	o := origin{[]string{name}, fromPod}
	for _, rr := range msg.Answer {
		if owner := rr.Header().Name; !slices.Contains(o.names, owner) {
			o.names = append(o.names, owner)
		}
	}
	for _, ip := range dnsutil.Addresses(msg.Answer) {
		// Another name for the same address must not undo a rule.
		if !slices.ContainsFunc(r.originOf(ip).names, r.rules.Also.hasName) {
			r.origins.Add(ip, o)
		}
	}
	return msg
}

func (r *Router) resolve(ctx context.Context, name string, qtype uint16) (answer, error) {
	if r.rules.Never.hasName(name) || dns.IsSubDomain("localhost.", name) || name == "." {
		msg, err := r.lookupLocal(ctx, name, qtype)
		return answer{msg: msg}, err
	}
	var (
		msg                      *dns.Msg
		podErr, fallbackErr, err error
	)
	podOnly := r.rules.Also.hasName(name)
	if podOnly || isService(name) || isShort(name) || !r.isOutside(name) {
		msg, podErr = r.lookupInPod(ctx, clusterTimeout, name, qtype, podOnly)
		if exists(msg) {
			return answer{msg: msg, fromPod: true}, nil
		}
		r.noteOutside(msg)
	}
	if podErr != nil && ctx.Err() == nil {
		r.warn(Explain(podErr, "cannot resolve %s in the cluster", strings.TrimSuffix(name, ".")))
	}
	// While the cluster is down, "db" must not come to mean a host in the office.
	if !podOnly && !isService(name) && (podErr == nil || !isShort(name)) {
		if msg, err = r.lookupLocal(ctx, name, qtype); exists(msg) {
			return answer{msg: msg, provisional: podErr != nil}, nil
		}
		if podErr == nil {
			// Neither the cluster nor this machine knows the name, but the pod's name servers may.
			if msg, fallbackErr = r.lookupInPod(ctx, fallbackTimeout, name, qtype, true); exists(msg) {
				return answer{msg: msg, fromPod: true}, nil
			}
		}
	}
	if podErr == nil && qtype == dns.TypeA && ctx.Err() == nil {
		r.reportUnknown(name)
	}
	if isShort(name) {
		err = nil // many name servers fail single labels
	}
	return answer{msg: dnsutil.NameError(), provisional: fallbackErr != nil}, cmp.Or(podErr, err)
}

// serviceName matches SERVICE.NAMESPACE, the same for a pod of a StatefulSet, and any name
// with the label "svc". One of its groups is the namespace.
var serviceName = regexp.MustCompile(`^(?:[\w-]+-\d+\.)?[\w-]+\.([a-z0-9-]+)\.$|\.([a-z0-9-]+)\.svc\.`)

// reportUnknown warns about a name that was probably meant for the cluster. The warning is
// the same whether or not the name exists in a namespace that the user cannot see.
func (r *Router) reportUnknown(name string) {
	e := errs.Errorf(codes.NotFound, "name %s was not found", strings.TrimSuffix(name, "."))
	own, match := r.pod().Network().Namespace, serviceName.FindStringSubmatch(strings.ToLower(name))
	switch {
	case match != nil && match[1]+match[2] != own:
		namespace := match[1] + match[2]
		r.warn(e.WithHint("if you lack access to a namespace %s, an administrator can run: %s", namespace, r.pod().GrantCommand(namespace)))
	case match != nil, isShort(name):
		r.warn(e.WithHint("namespace %s has no such name; use NAME.NAMESPACE for another", own))
	case isService(name), r.rules.Also.hasName(name):
		r.warn(e)
	}
}

func exists(msg *dns.Msg) bool { return msg != nil && msg.Rcode == dns.RcodeSuccess }

func isShort(name string) bool { return dns.CountLabel(name) == 1 }

// isService reports whether name can only be the cluster's.
func isService(name string) bool {
	return dns.IsSubDomain("svc.", name) || dns.IsSubDomain("cluster.local.", name)
}

func (r *Router) lookupInPod(ctx context.Context, timeout time.Duration, name string, qtype uint16, external bool) (*dns.Msg, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return r.pod().Lookup(ctx, name, qtype, external)
}

// lookupLocal resolves name with this machine's current configuration.
func lookupLocal(ctx context.Context, name string, qtype uint16) (*dns.Msg, error) {
	ctx, cancel := context.WithTimeout(ctx, localTimeout)
	defer cancel()
	if qtype != dns.TypeA && qtype != dns.TypeAAAA {
		conf, err := dns.ClientConfigFromFile("/etc/resolv.conf")
		if err != nil {
			return nil, err
		}
		return dnsutil.Exchange(ctx, new(net.Dialer).DialContext, conf.Servers, name, qtype)
	}
	// Both families are needed to tell an empty answer from an unknown name.
	ips, err := net.DefaultResolver.LookupNetIP(ctx, "ip", strings.TrimSuffix(name, "."))
	// A name that a session has put into the hosts file may stand for any namespace or cluster.
	isPublished := slices.ContainsFunc(ips, func(ip netip.Addr) bool { return hostsfile.Range.Contains(ip.Unmap()) })
	if e, ok := errors.AsType[*net.DNSError](err); isPublished || (ok && e.IsNotFound) {
		return dnsutil.NameError(), nil
	} else if err != nil {
		return nil, err
	}
	return dnsutil.AddressResponse(name, qtype, ips), nil
}
