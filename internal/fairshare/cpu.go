package fairshare

import "time"

const (
	// contentionTime is how long a tenant counts as active after its last work.
	contentionTime = time.Minute
	// throttleTime is how long an account stays throttled after it was last over its rate.
	throttleTime = 10 * time.Second
	// burst is by how much work may run ahead of a rate, and also the longest single delay.
	burst = time.Second
	// The CPUs that a throttled tenant, and each of its children, may use.
	throttledTenantCPUs, throttledChildCPUs = 0.2, 0.05
)

// An activity is the time at which a tenant last worked. All times count from Pool.started.
type activity struct {
	tenant *Account
	at     time.Duration
}

// A bucket is the time at which the work done so far is paid for.
type bucket time.Duration

// add records work at a rate of cpus, and returns the wait that keeps it within that rate.
func (b *bucket) add(now, work time.Duration, cpus float64) (delay time.Duration) {
	paid := min(max(time.Duration(*b), now)+time.Duration(float64(work)/cpus), now+2*burst)
	*b = bucket(paid)
	return max(paid-now-burst, 0)
}

type cpuState struct {
	normal, throttled bucket
	throttledUntil    time.Duration
}

// Spend records an estimate of CPU time. A tenant that is the only active one may use any
// amount. Otherwise, one that exceeds the pool's rate is throttled: Spend then delays its
// busy children, by a second at most, and returns true for them.
func (a *Account) Spend(work time.Duration) (throttled bool) {
	if a == nil {
		return false
	}
	delay, throttled := a.spend(work)
	time.Sleep(delay)
	return throttled
}

func (a *Account) spend(work time.Duration) (delay time.Duration, throttled bool) {
	p, child := a.pool, a
	for child.depth > 1 {
		child = child.parent
	}
	tenant, now := child.parent, time.Since(p.started)
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.latest.tenant != tenant {
		p.previous = p.latest
	}
	p.latest = activity{tenant, now}
	contended := p.previous.tenant != nil && now-p.previous.at < contentionTime
	if tenant.cpu.normal.add(now, work, p.cpus) > 0 && contended {
		tenant.cpu.throttledUntil = now + throttleTime
	}
	if contended && now < tenant.cpu.throttledUntil {
		delay = max(tenant.cpu.throttled.add(now, work, throttledTenantCPUs), child.cpu.throttled.add(now, work, throttledChildCPUs))
	}
	if delay > 0 {
		tenant.cpu.throttledUntil, child.cpu.throttledUntil = now+throttleTime, now+throttleTime
	}
	return delay, now < child.cpu.throttledUntil
}

// IsThrottled reports whether Spend has recently delayed an account that [Pool.Open]
// returned, or one of its children.
func (a *Account) IsThrottled() bool {
	if a == nil {
		return false
	}
	a.pool.mu.Lock()
	defer a.pool.mu.Unlock()
	return time.Since(a.pool.started) < a.cpu.throttledUntil
}
