package hosts

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	// lookupTimeout bounds each of the two rounds of lookups.
	lookupTimeout = 2 * time.Second
	maxLookups    = 16
	// recheckInterval is the time after which an unanswered question is repeated.
	recheckInterval = time.Minute
)

// A registry knows which domains exist on the Internet, so that a Service does not take their
// place. It asks for name servers, on which the hosts file has no effect.
type registry struct {
	lookup func(ctx context.Context, domain string) ([]*net.NS, error)
	// exists has the answers for the domains that are in use.
	exists map[string]bool
	// recheckAt is zero if no question is unanswered.
	recheckAt time.Time
}

// findRegistered returns those of domains that exist, or may. Where not even the top-level domain
// resolves, as on a machine without DNS, none has a meaning that could be lost.
func (r *registry) findRegistered(ctx context.Context, domains []string) map[string]bool {
	topOf := func(domain string) string { return domain[strings.LastIndexByte(domain, '.')+1:] }
	known, tops := make(map[string]bool), make(map[string]bool)
	for _, domain := range domains {
		if exists, ok := r.exists[domain]; ok {
			known[domain] = exists
		} else {
			tops[topOf(domain)] = true
		}
	}
	tops = r.ask(ctx, tops)
	unknown := make(map[string]bool)
	for _, domain := range domains {
		if _, ok := known[domain]; !ok && tops[topOf(domain)] {
			unknown[domain] = true
		}
	}
	for domain, exists := range r.ask(ctx, unknown) {
		known[domain] = exists
	}
	r.exists, r.recheckAt = known, time.Time{}
	registered := make(map[string]bool)
	for _, domain := range domains {
		exists, ok := known[domain]
		if !ok {
			exists, r.recheckAt = unknown[domain], time.Now().Add(recheckInterval)
		}
		registered[domain] = exists
	}
	return registered
}

// isDue reports whether findRegistered should be called again.
func (r *registry) isDue() bool { return !r.recheckAt.IsZero() && time.Now().After(r.recheckAt) }

// ask returns whether each domain exists, and omits those without an answer.
func (r *registry) ask(ctx context.Context, domains map[string]bool) map[string]bool {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	var (
		g       errgroup.Group
		mu      sync.Mutex
		answers = make(map[string]bool)
	)
	g.SetLimit(maxLookups)
	for domain := range domains {
		g.Go(func() error {
			_, err := r.lookup(ctx, domain+".")
			mu.Lock()
			defer mu.Unlock()
			if e, ok := errors.AsType[*net.DNSError](err); err == nil || (ok && e.IsNotFound) {
				answers[domain] = err == nil
			}
			return nil
		})
	}
	_ = g.Wait()
	return answers
}
