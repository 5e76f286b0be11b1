package hosts

import (
	"context"
	"errors"
	"net"
	"strings"
	"time"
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

// A verdict says whether a domain exists.
type verdict int

const (
	verdictFree verdict = iota
	verdictRegistered
	verdictUnanswered
)

// judge returns the verdict on each of domains. One is free only if the name server has said that
// it, or its top-level domain, does not exist.
func (r *registry) judge(ctx context.Context, domains []string) map[string]verdict {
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
	verdicts := make(map[string]verdict)
	for _, domain := range domains {
		exists, ok := known[domain]
		topExists, topAnswered := tops[topOf(domain)]
		switch {
		case exists:
			verdicts[domain] = verdictRegistered
		case ok:
			continue
		case topExists || !topAnswered:
			verdicts[domain] = verdictUnanswered
		}
		// A network without the Internet denies the top-level domain, but the machine may move on.
		if !ok {
			r.recheckAt = time.Now().Add(recheckInterval)
		}
	}
	return verdicts
}

// isDue reports whether judge should be called again.
func (r *registry) isDue() bool { return !r.recheckAt.IsZero() && time.Now().After(r.recheckAt) }

// ask returns whether each domain exists, and omits those without an answer.
func (r *registry) ask(ctx context.Context, domains map[string]bool) map[string]bool {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	type result struct {
		domain string
		err    error
	}
	questions, results := make(chan string, len(domains)), make(chan result, len(domains))
	for domain := range domains {
		questions <- domain
	}
	close(questions)
	// Nothing waits for these, because a lookup on Windows ignores its context.
	for range min(maxLookups, len(domains)) {
		go func() {
			for domain := range questions {
				if ctx.Err() != nil {
					return
				}
				_, err := r.lookup(ctx, domain+".")
				results <- result{domain, err}
			}
		}()
	}
	answers := make(map[string]bool)
	for range len(domains) {
		select {
		case got := <-results:
			if e, ok := errors.AsType[*net.DNSError](got.err); got.err == nil || (ok && e.IsNotFound) {
				answers[got.domain] = got.err == nil
			}
		case <-ctx.Done():
			return answers
		}
	}
	return answers
}
