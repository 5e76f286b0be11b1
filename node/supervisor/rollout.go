//go:build linux

package supervisor

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/sys/sockutil"
	"trivet/internal/timing/retry"
	"trivet/node/ipc"
)

const (
	// ownerSocket is the socket of the daemon that owns the node.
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

// The messages of a takeover, in order. The daemon that wants the node sends a claim
// and, once prepared, an empty object. The owner responds with an offer and a transfer.
// It declines or aborts by closing the connection.
type (
	claim struct {
		// Generation orders instances by their first start.
		Generation int `json:"generation"`
		// Reload is set by a daemon that a reload has started.
		Reload bool `json:"reload,omitempty"`
	}
	offer struct {
		// Wait is set, alone, if the owner is newer and is not terminating.
		Wait   bool      `json:"wait,omitempty"`
		Header header    `json:"header"`
		State  nodeState `json:"state"`
	}
	transfer struct {
		Pods []podState `json:"pods"`
		// Lock is the index of the state directory's lock.
		Lock int `json:"lock"`
	}
)

// stateVersion is the format version of the messages above, and of the descriptors that they
// carry. A takeover requires the same version in both builds.
const stateVersion = 1

// A header holds the values that must be the same in two daemons for one to take over from the other.
type header struct {
	Version int    `json:"version"`
	Name    string `json:"name"`
	Steal   string `json:"steal"`
}

// checkCompatible returns an error if switching to this binary and cfg requires a restart.
func (h header) checkCompatible(cfg *DaemonConfig) error {
	switch {
	case h.Version != stateVersion:
		return needsRestart(fmt.Sprintf("its state has version %d, and this build reads version %d", h.Version, stateVersion))
	case h.Name != cfg.Name:
		return needsRestart("name has changed")
	case h.Steal != cfg.Steal:
		return needsRestart("steal has changed")
	}
	return nil
}

func needsRestart(reason string) error {
	return errs.New(codes.FailedPrecondition, "UPGRADE_NEEDS_RESTART", "cannot take over the running node: %s", reason).
		WithHint("restart the node (on Kubernetes, delete its old pod); this closes its connections")
}

// errNotTaken reports an attempt to take over that has left the node with its owner.
var errNotTaken = errors.New("did not take over the node")

// A supervisorRun is the life of one Supervisor. An instance that regains the node starts another.
type supervisorRun struct {
	sup *Supervisor
	// lock is the state directory's lock. inherited is set if it came from a predecessor. It is passed
	// on without being unlocked, so no third daemon can start the node during a hand-over.
	lock      *os.File
	inherited bool
	// stop stops the Supervisor and waits for it.
	stop func()
}

// runInstance alternates between owning the node and standing by until ctx is done, and
// then drains. It does not return earlier, because the kubelet would restart it.
func (d *daemon) runInstance(ctx context.Context) error {
	stopAdmin, err := d.startAdmin(ctx)
	if err != nil {
		return err
	}
	defer stopAdmin()
	d.generation, err = registerInstance(ctx, d.cfg.StateDir, d.cfg.Instance)
	switch {
	case err != nil && d.generation == 0:
		return err
	case err != nil:
		d.logger.Warn("failed to record this instance; if it restarts during a rollout, it may take the node back", "err", err)
	}
	for ctx.Err() == nil {
		t, err := d.startNode()
		if errors.Is(err, errInUse) {
			t, err = d.claimNode(ctx)
		}
		if errors.Is(err, errNotTaken) {
			_ = retry.Sleep(ctx, claimInterval)
			continue
		}
		if err != nil {
			return err
		}
		if err := d.ownNode(ctx, t); err != nil {
			return err
		}
	}
	d.drain()
	return nil
}

func (d *daemon) startRun(sup *Supervisor) *supervisorRun {
	ctx, cancel := context.WithCancel(d.runsCtx)
	done := make(chan struct{})
	d.runs.Go(func() {
		defer close(done)
		if err := sup.Run(ctx); err != nil {
			d.logger.Error("failed to release node resources", "err", err)
		}
	})
	d.current.Store(sup)
	return &supervisorRun{sup: sup, stop: func() { cancel(); <-done }}
}

// startNode starts a node that has no owner. It fails with errInUse if there is one.
func (d *daemon) startNode() (*supervisorRun, error) {
	lock, err := lockState(d.cfg.StateDir)
	if err != nil {
		return nil, err
	}
	backend, err := chooseBackend(d.cfg.Steal)
	if err != nil {
		return nil, errors.Join(err, lock.Close())
	}
	sup, err := New(d.supervisorConfig(), backend)
	if err != nil {
		return nil, errors.Join(err, lock.Close())
	}
	d.logger.Info("node starting", "version", d.cfg.Version, "backend", backend.Name)
	t := d.startRun(sup)
	t.lock = lock
	return t, nil
}

// stopNode ends the owner's Supervisor when there is no successor.
func (d *daemon) stopNode(t *supervisorRun) {
	t.stop()
	d.cfg.Cleanup()
}

// claimNode makes one attempt to take the node over from its owner. After errNotTaken,
// another attempt may succeed.
func (d *daemon) claimNode(ctx context.Context) (*supervisorRun, error) {
	peer, err := ipc.Dial(d.cfg.StateDir, ownerSocket)
	if err != nil {
		return nil, fmt.Errorf("%w: its owner is starting or exiting: %w", errNotTaken, err)
	}
	defer peer.Close()
	_ = peer.Send(ctx, claim{Generation: d.generation, Reload: d.parent != nil}) // Receive fails too
	var o offer
	files, err := peer.Receive(ctx, &o)
	if err != nil || o.Wait {
		if o.Wait && !d.standby.Swap(true) {
			d.logger.Info("a newer instance owns the node; standing by")
		}
		return nil, fmt.Errorf("%w: its owner declined", errNotTaken)
	}
	// Another attempt would fail in the same way, so this is not errNotTaken.
	if err := o.Header.checkCompatible(d.cfg); err != nil {
		sockutil.CloseFiles(files)
		return nil, err
	}
	sup, err := newSuccessor(d.supervisorConfig(), o.State, files)
	if err != nil {
		return nil, err
	}
	d.logger.Info("preparing to take over the node", "version", d.cfg.Version, "backend", sup.backend.Name)
	t := d.startRun(sup)
	if err := t.receiveNode(ctx, peer); err != nil {
		d.logger.Warn("takeover was aborted", "err", err)
		t.stop() // which disturbs no pod, because it has no attachment yet
		return nil, fmt.Errorf("%w: the new traffic process could not reach the servers or the container runtime", errNotTaken)
	}
	d.logger.Info("took over the node")
	return t, nil
}

// receiveNode requests the transfer as soon as the Supervisor is prepared, and applies it.
func (t *supervisorRun) receiveNode(ctx context.Context, peer *ipc.Peer) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	preparing, cancel := context.WithCancel(ctx)
	defer cancel()
	// Once requested, the transfer must be received, or the attachments would be lost.
	ctx = context.WithoutCancel(ctx)
	wg.Go(func() {
		if t.sup.awaitPrepared(preparing) != nil || peer.Send(ctx, struct{}{}) != nil {
			_ = peer.Close() // ends Receive here and in the owner, which keeps the node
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

// drain waits for the connections of earlier Supervisors, unless the node stays without an
// owner, as after an uninstall.
func (d *daemon) drain() {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	wg.Go(func() {
		defer d.stopRuns()
		for seen := time.Now(); time.Since(seen) < orphanTimeout && retry.Sleep(ctx, time.Second) == nil; {
			if peer, err := ipc.Dial(d.cfg.StateDir, ownerSocket); err == nil {
				_ = peer.Close()
				seen = time.Now()
			}
		}
	})
	d.runs.Wait()
}
