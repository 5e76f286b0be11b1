//go:build linux

package supervisor

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/timing/retry"
	"trivet/node/ipc"
)

// claimMemory is how long after its last claim an instance is assumed to be waiting.
const claimMemory = 4 * claimInterval

// An owner is a daemon while it holds the state directory's lock.
type owner struct {
	*daemon
	*supervisorRun
	terminating atomic.Bool
	// claimedUntil is the time until which another instance is known to want the node.
	claimedUntil atomic.Pointer[time.Time]
}

// ownNode serves the node until another daemon takes over, or until ctx is done and
// the node has been shut down. After a takeover, its Supervisor drains in the background.
func (d *daemon) ownNode(ctx context.Context, t *supervisorRun) error {
	// After a hand-over the directory stays locked, because the successor has a duplicate.
	defer t.lock.Close()
	d.standby.Store(false)
	ln, err := ipc.Listen(d.cfg.StateDir, ownerSocket)
	if err != nil {
		d.stopNode(t)
		return err
	}
	d.reportStatus(statusRunning + d.cfg.Version)
	o := &owner{daemon: d, supervisorRun: t}
	if t.inherited {
		o.expectClaim(claimMemory) // from the predecessor
	}
	if !o.serveClaims(ctx, ln) {
		d.stopNode(t)
		return nil
	}
	d.logger.Info("handed over the node; draining connections")
	d.standby.Store(true)
	d.runs.Go(func() {
		_ = t.sup.awaitDrained(d.runsCtx)
		t.stop()
	})
	return nil
}

// serveClaims answers claims until one succeeds or the shutdown that ctx starts is over.
func (o *owner) serveClaims(ctx context.Context, ln *ipc.Listener) (handedOver bool) {
	owning, resign := context.WithCancel(context.WithoutCancel(ctx))
	defer resign()
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { o.cfg.WhileOwner(owning) })
	wg.Go(func() {
		select {
		case <-ctx.Done():
			o.shutDown(owning)
			resign()
		case <-owning.Done():
		}
	})
	ln.Serve(owning, func(peer *ipc.Peer) {
		if handedOver = o.serveClaim(owning, peer); handedOver {
			resign()
		}
	})
	return handedOver
}

// shutDown stops stealing and drains, while giving other instances time to take over.
// ctx is done when one has.
func (o *owner) shutDown(ctx context.Context) {
	if o.cfg.Instance == "" {
		return // no successor comes, and the traffic process has a grace period of its own
	}
	o.terminating.Store(true) // from now on, an older instance may take the node too
	o.awaitClaimant(ctx)
	if ctx.Err() != nil {
		return
	}
	o.logger.Info("no successor; ending intercepts on this node and draining connections")
	o.sup.withdraw()
	drainCtx, cancel := context.WithTimeout(ctx, orphanTimeout)
	defer cancel()
	_ = o.sup.awaitDrained(drainCtx)
	o.awaitClaimant(ctx) // a replacement may have begun to prepare during the drain
}

// awaitClaimant blocks while another instance wants the node, for at most successorWait.
func (o *owner) awaitClaimant(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, successorWait)
	defer cancel()
	for {
		if until := o.claimedUntil.Load(); until == nil || time.Now().After(*until) || retry.Sleep(ctx, claimInterval) != nil {
			return
		}
	}
}

func (o *owner) expectClaim(d time.Duration) { o.claimedUntil.Store(new(time.Now().Add(d))) }

// serveClaim reports whether peer took over the node.
func (o *owner) serveClaim(ctx context.Context, peer *ipc.Peer) bool {
	ctx, cancel := context.WithTimeout(ctx, prepareTimeout)
	defer cancel()
	var c claim
	if _, err := peer.Receive(ctx, &c); err != nil {
		return false // only checking for an owner
	}
	if c.Reload != (o.cfg.Instance == "") {
		return false // instances hand over only to instances, and other daemons only for a reload
	}
	// A shutdown waits for this attempt, and then briefly for the next.
	o.expectClaim(prepareTimeout)
	defer o.expectClaim(claimMemory)
	// Only a newer instance displaces a running one, or two would take the node from each other forever.
	if !c.Reload && c.Generation <= o.generation && !o.terminating.Load() {
		_ = peer.Send(ctx, offer{Wait: true}) // the claim will be repeated
		return false
	}
	err := o.sendNode(ctx, peer)
	if err != nil {
		o.logger.Warn("another daemon failed to take over; keeping the node", "err", err)
		o.sup.reregister()
	}
	return err == nil
}

// sendNode changes nothing until peer reports that it is prepared.
func (o *owner) sendNode(ctx context.Context, peer *ipc.Peer) error {
	if err := o.sendOffer(ctx, peer); err != nil {
		return err
	}
	if _, err := peer.Receive(ctx, new(struct{})); err != nil {
		return err
	}
	return o.sup.handOver(func(pods []podState, files fileList) error {
		// The traffic process has retired by now, so the deadline for preparing must not abort this.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), successorWait)
		defer cancel()
		return peer.Send(ctx, transfer{Pods: pods, Lock: len(files)}, append(files, o.supervisorRun.lock)...)
	})
}

func (o *owner) sendOffer(ctx context.Context, peer *ipc.Peer) error {
	var files fileList
	defer files.close()
	state, err := o.sup.exportShared(&files)
	if err != nil {
		return err
	}
	h := header{Version: stateVersion, Name: o.cfg.Name, Steal: o.cfg.Steal}
	return peer.Send(ctx, offer{Header: h, State: state}, files...)
}
