//go:build linux

package forward

import (
	"cmp"
	"slices"
	"time"

	"trivet/internal/http/httpcatch"
	"trivet/internal/http/httpfilter"
	"trivet/node/traffic/tap"
)

// idleGrace is how long the routed connections of a retired table may wait for a response
// that can announce the close. Idle connections are then closed, because their rules are stale.
const idleGrace = 3 * time.Second

// A Rule selects the traffic of an intercept.
type Rule struct {
	Target
	Port Port
	// Filter is nil for all traffic.
	Filter  *httpfilter.Filter
	Wiretap bool
	// Catch, if set, restricts a wiretap to the exchanges that have some outcome.
	// The Target then has no Addr.
	Catch *httpcatch.Condition
}

// ReadsRequests reports whether r selects HTTP requests instead of whole connections.
func (r Rule) ReadsRequests() bool { return r.Filter != nil || r.Catch != nil }

// SharesPort reports whether r has a filter or is a wiretap.
func (r Rule) SharesPort() bool { return r.Filter != nil || r.Wiretap }

// Equal reports whether r and o select the same traffic for the same target.
func (r Rule) Equal(o Rule) bool {
	return r.Target == o.Target && r.Port == o.Port && r.Wiretap == o.Wiretap && r.Filter.Equal(o.Filter) && r.Catch.Equal(o.Catch)
}

// A ruleRoute is a Rule in effect.
type ruleRoute struct {
	Rule
	route *Route
	tap   *tap.Tap // nil unless Wiretap is set
}

// portRules is an immutable view of all that applies to a port.
type portRules struct {
	// probed is set if some callers may send probes among their requests.
	probed bool
	// kept is set if the port is routed per request in expectation of a filter.
	kept bool
	// filters are in the order in which they are tried.
	filters []*ruleRoute
	// taps read copies, so they have no part in routing.
	taps []*tap.Tap
	// plain takes the remaining traffic. If it is nil, the application does.
	plain *Route
	// targets lists the intercepts that take traffic from the port.
	targets []Target
}

var noRules = new(portRules)

// routesAll reports whether all new connections are routed per request.
func (p *portRules) routesAll() bool { return p.kept || len(p.filters) > 0 }

// rulesOf takes no lock, because it is called for every request.
func (r *Routes) rulesOf(port Port) *portRules { return cmp.Or((*r.published.Load())[port], noRules) }

// SetRules replaces the rules that share a port, keeping the routes of unchanged rules. It
// applies to the next request of every routed connection. The kept ports are routed per request
// although they have no rule.
func (p *Pod) SetRules(rules []Rule, kept []Port) {
	r := p.Routes
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return
	}
	next := make(map[string]*ruleRoute, len(rules))
	for _, rule := range rules {
		if old := r.rules[rule.Intercept]; old != nil && old.Equal(rule) {
			next[rule.Intercept] = old
			delete(r.rules, rule.Intercept)
			continue
		}
		rr := &ruleRoute{Rule: rule, route: r.newRouteLocked(rule.Target)}
		if rule.Wiretap {
			rr.tap = p.newTap(rr)
		}
		next[rule.Intercept] = rr
	}
	r.kept = kept
	r.replaceRulesLocked(next)
	r.notifyLocked()
}

// replaceRulesLocked cancels the routes left in r.rules and installs next.
func (r *Routes) replaceRulesLocked(next map[string]*ruleRoute) {
	for _, old := range r.rules {
		old.route.cancel()
	}
	r.rules = next
}

// LookupRule returns the route of an intercept that shares its port, or nil.
func (r *Routes) LookupRule(intercept string) *Route {
	r.mu.Lock()
	defer r.mu.Unlock()
	if rr := r.rules[intercept]; rr != nil {
		return rr.route
	}
	return nil
}

// retire asks the callers of routed connections to reconnect, because the table gets no
// more updates.
func (r *Routes) retire() {
	r.retiring.Do(func() {
		close(r.retired)
		time.AfterFunc(idleGrace, r.fresh.cancel)
	})
}

// publishLocked rebuilds the views that rulesOf returns.
func (r *Routes) publishLocked() {
	next := map[Port]*portRules{}
	of := func(port Port) *portRules {
		next[port] = cmp.Or(next[port], new(portRules))
		return next[port]
	}
	for port, to := range r.byPort {
		of(port).plain, of(port).targets = to, []Target{to.Target}
	}
	for _, port := range r.probed {
		of(port).probed = true
	}
	for _, port := range r.kept {
		of(port).kept = true
	}
	for _, rr := range r.rules {
		of(rr.Port).add(rr)
	}
	for _, p := range next {
		slices.SortFunc(p.filters, func(a, b *ruleRoute) int {
			return cmp.Or(a.Filter.Compare(b.Filter.Shape), cmp.Compare(a.Intercept, b.Intercept))
		})
	}
	r.published.Store(&next)
}

func (p *portRules) add(rr *ruleRoute) {
	if rr.Wiretap {
		p.taps = append(p.taps, rr.tap)
	} else {
		p.filters, p.targets = append(p.filters, rr), append(p.targets, rr.Target)
	}
}
