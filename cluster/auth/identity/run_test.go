//go:build linux

package identity

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/auth/seal"
	commandv1 "trivet/proto/trivet/command/v1"
)

// localCore applies commands without Raft.
type localCore struct{ *fsm.Machine }

func (c localCore) Read(context.Context, engine.Level, uint64) (*fsm.Root, error) {
	return c.Root(), nil
}

func (c localCore) Propose(_ context.Context, _ string, _ *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error) {
	cmd.Version, _ = fsm.MinVersion(cmd)
	results, err := c.Apply(fsm.Position{Index: c.Root().Position().Index + 1, Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{cmd}})
	if err != nil {
		return nil, err
	}
	return results[0], nil
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newLocalAuthority returns a follower of a cluster that has imported its CA.
func newLocalAuthority(t *testing.T) (*Authority, *pki.CA) {
	t.Helper()
	core, log := localCore{fsm.New(fsm.Options{})}, slog.New(slog.DiscardHandler)
	ca, err := pki.InitCA(t.TempDir(), "test", time.Now())
	must(t, err)
	creds, err := ca.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: pki.RoleServer, Name: "a"}}, time.Now())
	must(t, err)
	ring, err := seal.New()
	must(t, err)
	issuing, err := provision.SealIssuing(ring, ca)
	must(t, err)
	a, err := New(Config{
		Core: core, Sealer: NewSealer(ring, t.TempDir(), core.Root, log), Source: pki.NewSource(creds),
		DataDir: t.TempDir(), Issuing: issuing, IsLeader: func() bool { return false }, Logger: log,
	})
	must(t, err)
	must(t, a.importCA(t.Context()))
	return a, ca
}

func TestWritesDoNotPostponeChecks(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		a, _ := newLocalAuthority(t)
		path := filepath.Join(a.cfg.DataDir, provision.IssuingFile)
		must(t, os.Mkdir(path, 0o700)) // so that saving the CA fails
		go a.Run(t.Context())
		synctest.Wait()
		must(t, os.Remove(path))
		for i := range 5 {
			op := &commandv1.PutIdentity{Uri: fmt.Sprint("spiffe://test/client/", i)}
			_, err := a.cfg.Core.Propose(t.Context(), "", nil, &commandv1.Command{Op: &commandv1.Command_PutIdentity{PutIdentity: op}})
			must(t, err)
			time.Sleep(reconcileInterval / 2)
		}
		if _, err := os.Stat(path); err != nil {
			t.Errorf("saving the CA was not retried: %v", err)
		}
	})
}

func TestRenewalShortensNothing(t *testing.T) {
	t.Parallel()
	const day = 24 * time.Hour
	a, ca := newLocalAuthority(t)
	id, now := pki.ID{Cluster: "test", Role: pki.RoleNode, Name: "n"}, time.Now().Truncate(time.Second)
	a.now = func() time.Time { return now }
	csr, _, err := pki.NewCSR()
	must(t, err)
	for _, tt := range []struct{ ttl, age, want time.Duration }{
		{time.Hour, 0, day},
		{day, 20 * day, day},
		{90 * day, 89 * day, 90 * day},
		{90 * day, 120 * day, 90 * day},
		{day, -10 * day, 11 * day},
	} {
		previous, err := ca.Issue(pki.Template{ID: id, TTL: tt.ttl}, now.Add(-tt.age))
		must(t, err)
		resp, err := a.Renew(t.Context(), id, previous.Leaf(), csr)
		must(t, err)
		if got := pki.ListCertificates(resp.GetChain())[0].NotAfter.Sub(now); got != tt.want {
			t.Errorf("a certificate for %s was renewed after %s for %s, want %s", tt.ttl, tt.age, got, tt.want)
		}
	}
}
