package network

import (
	"context"
	"strings"
	"time"

	"github.com/miekg/dns"

	"trivet/internal/dnsutil"
)

const (
	// emptyTTL applies to answers without records. It is that of CoreDNS for Services.
	emptyTTL = 5 * time.Second
	// maxTTL bounds the effect of an answer after either network has changed.
	maxTTL = time.Minute
)

// A question is the key of an answer.
type question struct {
	name  string
	qtype uint16
}

// An answer is the result of a lookup. It is immutable.
type answer struct {
	msg     *dns.Msg
	fromPod bool
	// provisional is set if the cluster could not be asked. Such an answer is not cached.
	provisional bool
	received    time.Time
	ttl         time.Duration
}

// resolveCached returns a message that the caller owns, with the remaining TTLs.
func (r *Router) resolveCached(ctx context.Context, name string, qtype uint16) (msg *dns.Msg, fromPod bool, err error) {
	a, ok := r.findAnswer(question{name, qtype})
	if !ok {
		a, err = r.resolve(ctx, name, qtype)
		if err != nil {
			return nil, false, err
		}
		a.received, a.ttl = time.Now(), ttlOf(a.msg.Answer)
		if !a.provisional {
			r.answers.Add(question{name, qtype}, a)
		}
	}
	msg, age := a.msg.Copy(), uint32(time.Since(a.received)/time.Second)
	for _, rr := range msg.Answer {
		rr.Header().Ttl -= min(age, rr.Header().Ttl)
	}
	return msg, a.fromPod, nil
}

func (r *Router) findAnswer(q question) (answer, bool) {
	value, _ := r.answers.Get(q)
	a, ok := value.(answer)
	return a, ok && time.Since(a.received) < a.ttl
}

func ttlOf(records []dns.RR) time.Duration {
	if len(records) == 0 {
		return emptyTTL
	}
	ttl := maxTTL
	for _, rr := range records {
		ttl = min(ttl, time.Duration(rr.Header().Ttl)*time.Second)
	}
	return ttl
}

// noteOutside remembers the top-level domain that a negative answer of the pod, which may
// be nil, rules out.
func (r *Router) noteOutside(msg *dns.Msg) {
	if msg != nil && len(msg.Ns) > 0 {
		r.outside.Add(strings.ToLower(msg.Ns[0].Header().Name), time.Now().Add(ttlOf(msg.Ns)))
	}
}

// isOutside reports whether name is known not to be in the cluster.
func (r *Router) isOutside(name string) bool {
	until, ok := r.outside.Get(strings.ToLower(dnsutil.TopLevel(name)))
	return ok && time.Now().Before(until.(time.Time))
}
