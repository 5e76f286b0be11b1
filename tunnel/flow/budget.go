package flow

import (
	"cmp"
	"sync/atomic"

	"trivet/internal/fairshare"
)

// A Budget bounds the memory that the sessions of a process use beyond the fixed
// minimum for each stream and session. When it runs low, windows stop growing; no
// stream fails. A Budget is safe for concurrent use.
type Budget struct {
	// Bytes is the limit.
	Bytes int64

	used, overdraft atomic.Int64
	// whole and account are set in the result of Share, which uses no other field.
	whole   *Budget
	account *fairshare.Account
}

// Share returns a view of b whose reservations must also fit the account of one peer.
func (b *Budget) Share(account *fairshare.Account) *Budget {
	return &Budget{whole: b, account: account}
}

// Used returns the number of reserved bytes.
func (b *Budget) Used() int64 { return b.root().used.Load() }

// Reserve takes n bytes from the budget and reports whether it succeeded. No single
// request gets more than an eighth of the remainder, which leaves room for others.
func (b *Budget) Reserve(n int) bool {
	if b.whole != nil {
		return b.reserveShare(n)
	}
	for {
		used := b.used.Load()
		if int64(n) > (b.Bytes-used)/8 {
			return false
		}
		if b.used.CompareAndSwap(used, used+int64(n)) {
			return true
		}
	}
}

func (b *Budget) reserveShare(n int) bool {
	if !b.account.Take(fairshare.Bytes(n), fairshare.Optional) {
		return false
	}
	ok := b.whole.Reserve(n)
	if !ok {
		b.account.Give(fairshare.Bytes(n))
	}
	return ok
}

// Release returns n reserved bytes.
func (b *Budget) Release(n int) {
	b.account.Give(fairshare.Bytes(n))
	b.root().used.Add(-int64(n))
}

// overdraw adds n bytes, which may be negative, to the logs that exceed their limits. It reports
// whether that is tolerable, and otherwise adds nothing.
func (b *Budget) overdraw(n int) bool {
	if n <= 0 {
		b.account.Give(fairshare.Bytes(-n))
	} else if !b.account.Take(fairshare.Bytes(n), fairshare.Normal) {
		return false
	}
	// A peer with an account answers only for itself.
	if b.root().overdraft.Add(int64(n)) > maxOverdraft && n > 0 && b.account == nil {
		b.root().overdraft.Add(int64(-n))
		return false
	}
	return true
}

func (b *Budget) root() *Budget { return cmp.Or(b.whole, b) }

// hasHeadroom reports whether memory may go to streams that have not yet shown a need.
func (b *Budget) hasHeadroom() bool { return b.Used() < b.root().Bytes/4 }
