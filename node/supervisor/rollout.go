//go:build linux

package supervisor

import (
	"context"
	"errors"
	"os"
	"sync"
	"time"

	"trivet/internal/retry"
	"trivet/node/ipc"
)

const (
	// ownerSocket is the socket of the instance that owns the node.
	ownerSocket = "owner"
	// claimInterval is how often the other instances contact it.
	claimInterval = 250 * time.Millisecond
	// prepareTimeout bounds one attempt to take over, during which other instances wait.
	prepareTimeout = time.Minute
	// successorWait is how long a terminating owner keeps serving for an instance that
	// is about to take over.
	successorWait = 10 * time.Second
	// orphanTimeout is how long a terminating instance keeps its connections while no
	// other serves the node. It covers the start of a replacement pod, and bounds an
	// uninstall.
	orphanTimeout = 15 * time.Second
)

// The messages of a takeover, in order. The instance that wants the node sends a claim
// and, once prepared, an empty object. The owner responds with an offer and a transfer.
// It declines or aborts by closing the connection.
type (
	claim struct {
		// Generation orders instances by their first start.
		Generation int `json:"generation"`
	}
	offer struct {
		// Wait is set, alone, if the owner is newer and is not terminating.
		Wait   bool          `json:"wait,omitempty"`
		Header upgradeHeader `json:"header"`
		// State lists the pods without their descriptors, and no processes.
		State State `json:"state"`
	}
	transfer struct {
		Pods []PodState `json:"pods"`
		// Lock is the index of the state directory's lock.
		Lock int `json:"lock"`
	}
)

// An instance is one of the daemons that share a state directory during a rollout.
type instance struct {
	*daemon
	generation int
	// terms counts the running Supervisors, and stopTerms stops them all.
	terms     sync.WaitGroup
	termsCtx  context.Context
	stopTerms context.CancelFunc
}

// A term is the life of one Supervisor. An instance that regains the node starts another.
type term struct {
	sup *Supervisor
	// lock is the state directory's lock. inherited is set if it came from a predecessor.
	lock      *os.File
	inherited bool
	// stop stops the Supervisor and waits for it.
	stop func()
}

// runInstance alternates between owning the node and standing by until ctx is done, and
// then drains. It does not return earlier, because the kubelet would restart it.
func (d *daemon) runInstance(ctx context.Context) error {
	generation, err := registerInstance(ctx, d.cfg.StateDir, d.cfg.Instance)
	switch {
	case err != nil && generation == 0:
		return err
	case err != nil:
		d.logger.Warn("failed to record this instance; if it restarts during a rollout, it may take the node back", "err", err)
	}
	in := &instance{daemon: d, generation: generation}
	in.termsCtx, in.stopTerms = context.WithCancel(context.WithoutCancel(ctx))
	defer in.terms.Wait()
	defer in.stopTerms()
	for ctx.Err() == nil {
		t, err := in.acquireNode(ctx)
		if err != nil {
			return err
		}
		if t == nil {
			_ = retry.Sleep(ctx, claimInterval)
			continue
		}
		if handedOver, err := in.ownNode(ctx, t); !handedOver {
			return err
		}
	}
	in.drain()
	return nil
}

func (in *instance) startTerm(sup *Supervisor) *term {
	ctx, cancel := context.WithCancel(in.termsCtx)
	done := make(chan struct{})
	in.terms.Go(func() {
		defer close(done)
		if err := sup.Run(ctx); err != nil {
			in.logger.Error("failed to release node resources", "err", err)
		}
	})
	in.current.Store(sup)
	return &term{sup: sup, stop: func() { cancel(); <-done }}
}

// acquireNode makes one attempt to become the owner. It returns nil and no error if the
// attempt should be repeated.
func (in *instance) acquireNode(ctx context.Context) (*term, error) {
	lock, err := lockState(in.cfg.StateDir)
	if errors.Is(err, errInUse) {
		return in.claimNode(ctx)
	}
	if err != nil {
		return nil, err
	}
	sup, err := in.openSupervisor(ctx, nil)
	if err != nil {
		return nil, errors.Join(err, lock.Close())
	}
	in.logger.Info("node starting", "version", in.cfg.Version, "backend", sup.backend.Name)
	t := in.startTerm(sup)
	t.lock = lock
	return t, nil
}

// claimNode is acquireNode for a node that has an owner.
func (in *instance) claimNode(ctx context.Context) (*term, error) {
	peer, err := ipc.Dial(in.cfg.StateDir, ownerSocket)
	if err != nil {
		return nil, nil // the owner is starting or exiting
	}
	defer peer.Close()
	_ = peer.Send(ctx, claim{in.generation}) // Receive fails too
	var o offer
	files, err := peer.Receive(ctx, &o)
	if err != nil || o.Wait {
		if o.Wait && !in.standby.Swap(true) {
			in.logger.Info("a newer instance owns the node; standing by")
		}
		return nil, nil
	}
	if err := o.Header.checkCompatible(in.cfg); err != nil {
		(*fileList)(&files).close()
		return nil, err
	}
	sup, err := newSuccessor(in.supervisorConfig(), o.State, files)
	if err != nil {
		return nil, err
	}
	in.logger.Info("preparing to take over the node", "version", in.cfg.Version, "backend", sup.backend.Name)
	t := in.startTerm(sup)
	if err := t.receiveNode(ctx, peer); err != nil {
		in.logger.Warn("takeover was aborted", "err", err)
		t.stop()
		return nil, nil
	}
	in.logger.Info("took over the node")
	return t, nil
}

// receiveNode requests the transfer as soon as the Supervisor is prepared, and applies it.
func (t *term) receiveNode(ctx context.Context, peer *ipc.Peer) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	preparing, cancel := context.WithCancel(ctx)
	defer cancel()
	// Once requested, the transfer must be received, or the attachments would be lost.
	ctx = context.WithoutCancel(ctx)
	wg.Go(func() {
		if t.sup.awaitPrepared(preparing) != nil || peer.Send(ctx, struct{}{}) != nil {
			_ = peer.Close()
		}
	})
	var tr transfer
	list, err := peer.Receive(ctx, &tr)
	if err != nil {
		return err
	}
	files := fileList(list)
	defer files.close()
	t.lock, err = files.take(tr.Lock)
	if err != nil {
		return err
	}
	t.inherited = true
	t.sup.takeOver(tr.Pods, files)
	return nil
}

// drain waits for the connections of earlier terms, unless the node stays without an
// owner, as after an uninstall.
func (in *instance) drain() {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	wg.Go(func() {
		defer in.stopTerms()
		for seen := time.Now(); time.Since(seen) < orphanTimeout && retry.Sleep(ctx, time.Second) == nil; {
			if peer, err := ipc.Dial(in.cfg.StateDir, ownerSocket); err == nil {
				_ = peer.Close()
				seen = time.Now()
			}
		}
	})
	in.terms.Wait()
}
