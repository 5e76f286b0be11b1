//go:build e2e

package sklookup

import (
	"errors"
	"testing"
	"time"

	"trivet/node/traffic/steal"
	"trivet/test/kit/needs"
	"trivet/test/kit/stealtest"
)

// requireSkLookup skips the test if sk_lookup is unsupported.
func requireSkLookup(t testing.TB) {
	t.Helper()
	needs.Root(t)
	err := Probe()
	var missing *steal.UnsupportedError
	if errors.As(err, &missing) {
		t.Skip(err)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// fixture is a test network with an attachment and a backend in this process.
type fixture struct {
	*stealtest.Network
	beat    *Beat
	att     *Attachment
	backend *Backend
}

// newFixture returns a fixture whose heartbeat stays fresh for the whole test.
func newFixture(t testing.TB) *fixture {
	t.Helper()
	r := newBareFixture(t, steal.Options{StaleAfter: time.Hour})
	r.backend = r.adopt(t)
	if err := r.beat.Write(); err != nil {
		t.Fatal(err)
	}
	return r
}

// newBareFixture returns a fixture with no backend and no heartbeat.
func newBareFixture(t testing.TB, opts steal.Options) *fixture {
	t.Helper()
	requireSkLookup(t)
	r := &fixture{Network: stealtest.NewNetwork(t)}
	var err error
	r.beat, err = NewBeat()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.beat.Close() })
	r.att, err = Attach(r.Pod.NS, r.beat, opts)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.att.Close() })
	return r
}

func (r *fixture) adopt(t testing.TB) *Backend {
	t.Helper()
	files, err := r.att.Files()
	if err != nil {
		t.Fatal(err)
	}
	w, err := Adopt(files)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { w.Close() })
	return w
}

// arm arms a port on all addresses.
func (r *fixture) arm(t *testing.T, port uint16) {
	t.Helper()
	for _, k := range steal.AnyAddress(port) {
		if err := r.backend.Arm(k); err != nil {
			t.Fatal(err)
		}
	}
}
