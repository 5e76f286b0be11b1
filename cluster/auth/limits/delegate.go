//go:build linux

package limits

import (
	"context"
	"time"

	"trivet/internal/auth/tenant"
)

const (
	// maxDelegated is the number of calls that run at once for an account. Each has a thread.
	maxDelegated = 32
	// delegatedCost is for receiving such a call and answering it, in calls.
	delegatedCost = 1. / 4
)

// Delegate runs f, the handler of a call that a node makes for a user, at the expense of that
// user. The node's own account has no rate, and all users of the node depend on its memory.
//
// subject is the user's identity, which the caller has verified. If that is anonymous, session
// pays. Delegate waits until the account's earlier work is paid for, and charges the CPU time of
// f, which may wait. Outside an RPC it only runs f.
func Delegate(ctx context.Context, subject, session string, f func(context.Context) error) error {
	outer := callOf(ctx)
	if outer == nil {
		return f(ctx)
	}
	who := party{Granted, tenant.Of(subject)}
	if who.name == tenant.Anonymous {
		who = party{Stock, session}
	}
	c, a, err := newDelegated(outer, who)
	if err != nil {
		return err
	}
	defer c.conn.Release()
	c.delegated = true
	used, err := c.runInTurn(ctx, a, a.delegated, func() error {
		c.payForRequest(a)
		return f(context.WithValue(ctx, callKey{}, c))
	})
	l := c.conn.limiter
	l.mu.Lock()
	defer l.mu.Unlock()
	a.spendWork(time.Now(), float64(used)/float64(callTime))
	return err
}

// ChargeNamespace runs f, which handles a node's message about a pod, at the expense of the pod's
// namespace. That chooses the message's size, and can have it sent by every node at once. Unlike
// [Delegate], it charges only for the size and for the [Work] of f, which can so wait without a thread.
func ChargeNamespace(ctx context.Context, namespace string, f func(context.Context) error) error {
	outer := callOf(ctx)
	if outer == nil {
		return f(ctx)
	}
	c, a, err := newDelegated(outer, party{Granted, tenant.Namespace(namespace)})
	if err != nil {
		return err
	}
	defer c.conn.Release()
	_, err = c.runInTurn(ctx, a, a.delegated, func() error {
		c.payForRequest(a)
		return nil
	})
	if err != nil {
		return err
	}
	return f(context.WithValue(ctx, callKey{}, c))
}

// DropRequest stops charging a streaming call for its largest message so far, of which the
// handler must keep nothing large.
func DropRequest(ctx context.Context) {
	c := callOf(ctx)
	if c == nil {
		return
	}
	c.conn.limiter.mu.Lock()
	defer c.conn.limiter.mu.Unlock()
	c.working = 0
	c.recharge()
}

// newDelegated returns a call for which who holds the memory of outer's request. The caller must
// release its conn.
func newDelegated(outer *call, who party) (*call, *account, error) {
	l := outer.conn.limiter
	c := newCall(&conn{Holding: l.newHolding(who)})
	l.mu.Lock()
	a := l.accountOf(who)
	err := a.checkRoom(callBytes + outer.working)
	if err != nil {
		l.refused["memory"]++
	} else {
		c.party, c.working = who, outer.working
		c.recharge()
	}
	l.mu.Unlock()
	if err != nil {
		c.conn.Release()
		return nil, nil, err
	}
	return c, a, nil
}

// payForRequest must run in a turn, so that a node cannot run up a debt without bound.
func (c *call) payForRequest(a *account) {
	c.conn.limiter.mu.Lock()
	defer c.conn.limiter.mu.Unlock()
	a.spendWork(time.Now(), delegatedCost+c.price(c.working))
}
