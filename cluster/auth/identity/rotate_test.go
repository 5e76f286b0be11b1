//go:build linux

package identity

import (
	"context"
	"log/slog"
	"testing"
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

func TestIssuingCARotatesWhenDue(t *testing.T) {
	t.Parallel()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	start, core, log := time.Now(), localCore{fsm.New(fsm.Options{})}, slog.New(slog.DiscardHandler)
	root, err := pki.NewRoot("test", start)
	must(err)
	ca, err := root.NewCA(start)
	must(err)
	creds, err := ca.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: pki.RoleServer, Name: "a"}}, start)
	must(err)
	ring, err := seal.New()
	must(err)
	issuing, err := provision.SealIssuing(ring, ca)
	must(err)
	a, err := New(Config{
		Core:    core,
		Sealer:  NewSealer(ring, t.TempDir(), core.Root, log),
		Source:  pki.NewSource(creds),
		DataDir: t.TempDir(),
		Issuing: issuing,
		Root:    root,
		Logger:  log,
	})
	must(err)
	must(a.importCA(t.Context()))

	for _, tt := range []struct {
		age  time.Duration
		want bool
	}{
		{0, false},
		{pki.IssuingTTL - time.Hour, true},
		{pki.IssuingTTL, false},
		{pki.RootTTL - time.Hour, true},
		{pki.RootTTL - time.Minute, false},
	} {
		a.now = func() time.Time { return start.Add(tt.age) }
		before := activeKey(core.Root(), KindIssuing).GetId()
		must(a.rotateIfDue(t.Context(), core.Root()))
		if got := activeKey(core.Root(), KindIssuing).GetId() != before; got != tt.want {
			t.Errorf("rotated after %s = %v, want %v", tt.age, got, tt.want)
		}
	}
}
