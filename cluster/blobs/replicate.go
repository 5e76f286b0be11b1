//go:build linux

package blobs

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/runtime/panics"
)

// ReasonMissing means that no reachable server has a bundle's content.
const ReasonMissing = "BUNDLE_MISSING"

// Grace is how long a server keeps a bundle that is stored but not registered.
const Grace = 30 * time.Second

// A Replicator reads and writes bundles across the servers. All fields are required.
// It is safe for concurrent use.
type Replicator struct {
	// Self is the ID of the server that owns Store.
	Self  string
	Store *Store
	Peers Peers
}

// Commit calls store, which must [Replicator.Replicate] some bundles, and then
// register, which must add them to the replicated state. A membership change waits
// only for registered bundles, so Commit repeats store if the voters have changed. It also
// does so if the first bundles may have outlived their [Grace].
func (r *Replicator) Commit(store, register func() error) error {
	voters, start := r.Peers.Voters(), time.Now()
	if err := store(); err != nil {
		return err
	}
	if err := register(); err != nil {
		return err
	}
	for isSlow := time.Since(start) > Grace/2; ; isSlow = false {
		latest := r.Peers.Voters()
		if slices.Equal(voters, latest) && !isSlow {
			return nil
		}
		voters = latest
		if err := store(); err != nil {
			return err
		}
	}
}

// Replicate returns as soon as a majority of the voters has stored a bundle, with
// their number. The [Repairer] of each other server fetches it once it is registered.
func (r *Replicator) Replicate(ctx context.Context, raw []byte) (stored int, err error) {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	voters := r.Peers.Voters()
	results := make(chan error, len(voters))
	for _, id := range voters {
		wg.Go(func() { results <- r.storeOn(ctx, id, raw) })
	}
	cause := errors.New("the voters are unknown")
	for range voters {
		if err := <-results; err != nil {
			// A lack of room says more than a server that is down.
			if errs.Code(cause) != codes.FailedPrecondition {
				cause = err
			}
			continue
		}
		stored++
		if stored > len(voters)/2 {
			return stored, nil
		}
	}
	if errs.Reason(cause) == errs.ReasonBug || errs.Code(cause) == codes.FailedPrecondition {
		return stored, cause // another server would fare no better
	}
	return stored, errs.Errorf(codes.Unavailable, "bundle was stored on only %d of %d servers, not on a majority: %s",
		stored, len(voters), cause.Error()).
		WithHint("run `trivet doctor`, repair the servers and try again")
}

func (r *Replicator) storeOn(ctx context.Context, id string, raw []byte) (err error) {
	defer panics.RecoverTo(&err)
	if id == r.Self {
		return r.Store.Put(modbundle.DigestOf(raw), raw)
	}
	if err := r.Peers.StoreBundle(ctx, id, raw); err != nil {
		return fmt.Errorf("server %s: %w", id, err)
	}
	return nil
}

// Fetch returns a verified bundle from this server or else from another. If none has
// it, the error's reason is [ReasonMissing].
func (r *Replicator) Fetch(ctx context.Context, digest string) ([]byte, error) {
	d, err := modbundle.ParseDigest(digest)
	if err != nil {
		return nil, err
	}
	if raw, err := r.Store.Get(d); err == nil {
		return raw, nil
	}
	for _, id := range r.Peers.Others() {
		// Listing skips a hung server sooner than a download would.
		if offered, _ := r.Peers.ListBundles(ctx, id); !slices.Contains(offered, d.String()) {
			continue
		}
		if raw, err := r.Peers.PullBundle(ctx, id, digest); err == nil && modbundle.DigestOf(raw) == d {
			_ = r.Store.Put(d, raw) // the Repairer retries and reports a failure
			return raw, nil
		}
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return nil, errs.New(codes.NotFound, ReasonMissing, "no reachable server has bundle %s", d).WithHint("push it again")
}
