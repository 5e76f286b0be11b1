//go:build linux

package limits

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

const (
	// burst is the time for which an account can save its rate, and maxDebt the longest
	// that it can be made to wait.
	burst, maxDebt = 2 * time.Second, 30 * time.Second
	// fullShare is the part of its memory from which an account gets nothing new. The rest is
	// for what it has open.
	fullShare = 0.75
)

// A pool holds the accounts of one class. Limits may be infinite.
type pool struct {
	maxBytes, maxRate                                  float64 // of the pool
	accountBytes, accountWatches, accountRate, minRate float64 // of each account

	accounts map[string]*account
	bytes    int
	rate     float64 // what each account earns now, in calls per second
	delays   uint64
}

// An account is the usage of one party.
type account struct {
	party
	pool           *pool
	holdings       map[*Holding]struct{}
	bytes, watches int

	// used is the number of calls that the account has yet to earn back, as of updated.
	used    float64
	updated time.Time
	spent   float64 // calls in this period

	// turns has an element for each running [Work], and workPaidAt is when the next may start.
	turns      chan struct{}
	workPaidAt time.Time
	// delegated and handlers are like turns for [Delegate] and [Meter].
	delegated, handlers chan struct{}
}

func (l *Limiter) accountOf(who party) *account {
	p := &l.pools[who.class]
	if p.accounts[who.name] == nil {
		p.accounts[who.name] = &account{
			party: who, pool: p, holdings: make(map[*Holding]struct{}), updated: time.Now(), turns: make(chan struct{}, maxWorkers),
			delegated: make(chan struct{}, maxDelegated), handlers: make(chan struct{}, maxHandlers),
		}
	}
	return p.accounts[who.name]
}

// spend deducts calls and returns the time until the account is out of debt.
func (a *account) spend(now time.Time, calls float64) time.Duration {
	p := a.pool
	if p.rate == unlimited {
		return 0
	}
	allowance := p.accountRate * burst.Seconds()
	a.used = max(a.used-now.Sub(a.updated).Seconds()*p.rate, 0)
	a.used = min(a.used+calls, allowance+p.rate*maxDebt.Seconds())
	a.updated = now
	a.spent += calls
	return time.Duration(max(a.used-allowance, 0) / p.rate * float64(time.Second))
}

// checkRoom returns an error unless the account may take n more bytes for something new.
func (a *account) checkRoom(n int) error {
	// The callers behind an address are strangers, and a flood must not lock out the others.
	if a.class == Unknown || float64(a.bytes+n) <= a.pool.accountBytes*fullShare {
		return nil
	}
	return a.errFull()
}

func (a *account) errFull() error {
	return errs.Errorf(codes.ResourceExhausted, "%s has used up its %.0f MiB of this server's memory", a.party, a.pool.accountBytes/(1<<20)).
		WithHint("close some connections or calls, or raise limits.memoryMiB on the servers")
}

// largestHolding returns the holding that frees the most, and of those the oldest.
func (a *account) largestHolding() *Holding {
	return slices.MaxFunc(slices.Collect(maps.Keys(a.holdings)), func(x, y *Holding) int {
		return cmp.Or(cmp.Compare(x.bytes, y.bytes), cmp.Compare(y.number, x.number))
	})
}

func (p *pool) largestAccount() *account {
	return slices.MaxFunc(slices.Collect(maps.Values(p.accounts)), func(x, y *account) int { return cmp.Compare(x.bytes, y.bytes) })
}

// settle forgets the accounts that equal new ones, and divides the pool's rate among the
// others. One that used only part of its rate counts as that part of an account, so the rate
// converges to the max-min fair share.
func (p *pool) settle(now time.Time) {
	var busy float64
	for name, a := range p.accounts {
		if a.spend(now, 0) > 0 {
			busy++
		} else {
			busy += min(a.spent/(p.rate*sweepInterval.Seconds()), 1)
		}
		a.spent = 0
		// Disconnecting must forgive neither debt nor the calls that still run.
		isWorking := len(a.turns)+len(a.handlers)+len(a.delegated) > 0
		isInDebt := a.used > 0 || a.workPaidAt.After(now)
		if len(a.holdings) == 0 && !isWorking && !isInDebt {
			delete(p.accounts, name)
		}
	}
	p.rate = min(max(p.maxRate/max(busy, 1), p.minRate), p.accountRate)
}
