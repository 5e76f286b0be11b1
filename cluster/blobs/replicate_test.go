//go:build linux

package blobs

import (
	"context"
	"errors"
	"os"
	"sync"
	"testing"
	"time"

	"trivet/internal/module/modbundle"
	"trivet/test/kit/errtest"
)

// fakePeers has servers that behave according to their IDs.
type fakePeers struct {
	Peers
	voters []string
	stored sync.Map
}

func (p *fakePeers) Voters() []string { return p.voters }

func (p *fakePeers) StoreBundle(ctx context.Context, id string, _ []byte) error {
	switch id {
	case "hung":
		<-ctx.Done()
		p.stored.Store(id, ctx.Err())
		return ctx.Err()
	case "full":
		return errors.New("disk full")
	}
	p.stored.Store(id, nil)
	return nil
}

func TestReplicateAnswersAtMajority(t *testing.T) {
	peers := &fakePeers{voters: []string{"a", "hung", "b"}}
	r := &Replicator{Peers: peers}
	if n, err := r.Replicate(t.Context(), nil); n != 2 || err != nil {
		t.Errorf("Replicate() = %d, %v; want 2, nil", n, err)
	}
	if cause, _ := peers.stored.Load("hung"); !errors.Is(cause.(error), context.Canceled) {
		t.Errorf("the upload to the hung server ended with %v, want cancellation", cause)
	}
	peers.voters = []string{"a", "full"}
	if _, err := r.Replicate(t.Context(), nil); !errtest.Is(err, "UNAVAILABLE: not on a majority") {
		t.Errorf("Replicate() on half of the voters = %v, want UNAVAILABLE: not on a majority", err)
	}
}

func TestCommitFollowsMembershipChange(t *testing.T) {
	peers := &fakePeers{voters: []string{"a", "full", "old"}}
	r := &Replicator{Peers: peers}
	err := r.Commit(func() error {
		_, err := r.Replicate(t.Context(), nil)
		return err
	}, func() error {
		peers.voters = []string{"a", "full", "new"}
		return nil
	})
	if _, stored := peers.stored.Load("new"); !stored || err != nil {
		t.Errorf("Commit() = %v; stored on the new voter: %t", err, stored)
	}
}

func TestPutDistrustsExistingFile(t *testing.T) {
	s, raw := &Store{dir: t.TempDir()}, []byte("bundle")
	d := modbundle.DigestOf(raw)
	for _, existing := range []string{"bundle", "rotten"} {
		if err := errors.Join(os.WriteFile(s.path(d), []byte(existing), 0o600),
			os.Chtimes(s.path(d), time.Time{}, time.Unix(1, 0)), s.Put(d, raw)); err != nil {
			t.Fatal(err)
		}
		_, sweepErr := s.Sweep(func(modbundle.Digest) bool { return false }, time.Hour)
		if _, err := s.Get(d); err != nil || sweepErr != nil {
			t.Errorf("after Put over %q: Sweep() = %v, Get() = %v", existing, sweepErr, err)
		}
	}
}
