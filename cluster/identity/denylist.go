package identity

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"trivet/fsm"
	"trivet/internal/pki"
	"trivet/internal/retry"
)

// closeDelay lets a denied identity's streams deliver their final status before
// its connections are closed.
const closeDelay = 500 * time.Millisecond

// A DenyList reads denied identities from the local state.
type DenyList struct {
	Root func() *fsm.Root
}

// Lookup reports whether an identity is denied, and why.
func (d DenyList) Lookup(uri string) (reason string, denied bool) {
	row, _ := d.Root().Identity(uri)
	return row.GetReason(), row.GetDenied()
}

// Contains reports whether an identity is denied.
func (d DenyList) Contains(uri string) bool {
	_, denied := d.Lookup(uri)
	return denied
}

// Verify returns an error if id is denied.
func (d DenyList) Verify(id pki.ID) error {
	if reason, denied := d.Lookup(id.String()); denied {
		return fmt.Errorf("identity is on the deny-list: %s", reason)
	}
	return nil
}

// An Evictor disconnects identities when they are denied. Each Close function
// returns the number of streams or connections that it closed.
type Evictor struct {
	Core         Core
	CloseStreams func(uri, reason string) int
	CloseRelayed func(uri string) int
	CloseConns   func(uri string) int
	Logger       *slog.Logger
}

// Run watches the deny-list until ctx is done. An evicted identity can reconnect;
// its RPCs then fail with the reason for the denial.
func (e Evictor) Run(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()
	denied := DenyList{Root: e.Core.Root}
	watchDenials(ctx, e.Core, func(uri, reason string) {
		streams, relayed := e.CloseStreams(uri, reason), e.CloseRelayed(uri)
		e.Logger.Info("identity denied; closed its streams", "identity", uri, "streams", streams, "relayed", relayed)
		wg.Go(func() {
			if retry.Sleep(ctx, closeDelay) == nil && denied.Contains(uri) {
				n := e.CloseConns(uri)
				e.Logger.Debug("closed connections of denied identity", "identity", uri, "connections", n)
			}
		})
	})
}
