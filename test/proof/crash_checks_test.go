//go:build e2e

package proof

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"maps"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/cluster/consensus/engine"
	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/devtest"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// The filler keys make snapshots large enough to be interrupted.
const (
	fillKeys     = 40
	fillBytes    = 64 << 10
	writeTimeout = 2 * time.Second
	// writePause keeps the background writer from saturating the CPU.
	writePause = 5 * time.Millisecond
	// healthyTimeout bounds recovery once all servers are running again.
	healthyTimeout = 30 * time.Second
)

func (s *crashFixture) fill(t *testing.T) {
	t.Helper()
	for n := range fillKeys {
		s.put(t, fmt.Sprintf("fill-%d", n), strings.Repeat("x", fillBytes))
	}
}

func (s *crashFixture) put(t *testing.T, key, value string) {
	t.Helper()
	n := 0
	wait.For(t, healthyTimeout, "a write is acknowledged", func() error {
		ctx, cancel := context.WithTimeout(t.Context(), writeTimeout)
		defer cancel()
		n++
		_, err := s.c.Ops.Clients[n%3].PutConfig(ctx, &operatorv1.PutConfigRequest{Key: key, Value: []byte(value)})
		return err
	})
}

// marker waits until all servers agree on the marker key and returns its value.
func (s *crashFixture) marker(t *testing.T) (value string) {
	t.Helper()
	wait.For(t, healthyTimeout, "the servers agree on the marker", func() error {
		ctx := metadata.AppendToOutgoingContext(t.Context(), engine.MetaConsistency, "linearizable")
		for i, op := range s.c.Ops.Clients {
			cctx, cancel := context.WithTimeout(ctx, writeTimeout)
			r, err := op.GetConfig(cctx, &operatorv1.GetConfigRequest{Key: "marker"})
			cancel()
			if err != nil {
				return err
			}
			if got := string(r.GetValue()); i > 0 && got != value {
				return fmt.Errorf("%s has %q, the first server %q", s.c.Dev.Servers[i].Name, got, value)
			}
			value = string(r.GetValue())
		}
		return nil
	})
	return value
}

func (s *crashFixture) epoch(t *testing.T) (epoch uint64) {
	t.Helper()
	wait.For(t, healthyTimeout, "Status succeeds", func() error {
		r, err := s.c.Ops.Clients[0].Status(t.Context(), &operatorv1.StatusRequest{})
		epoch = r.GetRestoreEpoch()
		return err
	})
	return epoch
}

func (s *crashFixture) peers(t *testing.T) (out []*operatorv1.Server) {
	t.Helper()
	n := 0
	wait.For(t, healthyTimeout, "Status succeeds", func() error {
		ctx, cancel := context.WithTimeout(t.Context(), writeTimeout)
		defer cancel()
		n++
		r, err := s.c.Ops.Clients[n%3].Status(ctx, &operatorv1.StatusRequest{})
		out = r.GetServers()
		return err
	})
	return out
}

// awaitVoters waits until every server reports the same leader and exactly want
// members, all of them voters.
func (s *crashFixture) awaitVoters(t *testing.T, want int) {
	t.Helper()
	if err := s.c.Dev.WaitAllReady(harness.Deadline(t, healthyTimeout)); err != nil {
		t.Fatal(err)
	}
	ops, err := devtest.Connect(harness.Deadline(t, healthyTimeout), s.c.Dev)
	if err != nil {
		t.Fatal(err)
	}
	defer ops.Close()
	wait.For(t, healthyTimeout, fmt.Sprintf("the cluster has %d voters", want), func() error {
		first := ""
		for i, op := range ops.Clients {
			r, err := op.Status(t.Context(), &operatorv1.StatusRequest{})
			if err != nil {
				return err
			}
			leader, voters := "", 0
			for _, p := range r.GetServers() {
				if p.GetVoter() {
					voters++
				}
				if p.GetLeader() {
					leader += p.GetId()
				}
			}
			if first == "" {
				first = leader
			}
			if voters != want || len(r.GetServers()) != want || leader == "" || leader != first {
				return fmt.Errorf("%s lists %v", s.c.Dev.Servers[i].Name, r.GetServers())
			}
		}
		return nil
	})
	s.w.pause()
	defer s.w.resume()
	if _, err := ops.SameState(harness.Deadline(t, healthyTimeout)); err != nil {
		t.Fatal(err)
	}
}

// checkHealthy checks the invariants that must hold after every operation.
func (s *crashFixture) checkHealthy(t *testing.T) {
	t.Helper()
	s.awaitVoters(t, 3)
	s.checkAckedWrites(t)
	if r := s.c.Trivet(t, harness.ClientContext, "list"); r.Code != 0 {
		t.Errorf("list: %s", r.Err)
	}
	s.checkLogin(t)
	for _, p := range s.c.Dev.Servers {
		dir := s.c.Dev.Path(p.Name)
		// Poll, because a snapshot in progress also has temporary files.
		wait.For(t, healthyTimeout, "no temporary files remain", func() error {
			return filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
				if err == nil && (strings.Contains(e.Name(), ".tmp") || strings.HasPrefix(e.Name(), "incoming")) {
					err = fmt.Errorf("leftover file %s", path)
				}
				return err
			})
		})
	}
}

// checkAckedWrites checks that every server has all acknowledged writes.
func (s *crashFixture) checkAckedWrites(t *testing.T) {
	t.Helper()
	s.w.pause()
	defer s.w.resume()
	ctx := metadata.AppendToOutgoingContext(t.Context(), engine.MetaConsistency, "linearizable")
	keys := s.w.acked()
	if len(keys) == 0 {
		t.Error("no write was acknowledged")
	}
	for i, op := range s.c.Ops.Clients {
		for key := range keys {
			wait.For(t, healthyTimeout, "GetConfig succeeds", func() error {
				_, err := op.GetConfig(ctx, &operatorv1.GetConfigRequest{Key: key})
				if errs.Code(err) == codes.NotFound {
					t.Fatalf("%s has lost the acknowledged write %s", s.c.Dev.Servers[i].Name, key)
				}
				return err
			})
		}
	}
	s.w.markVerified(keys)
}

func (s *crashFixture) createToken(t *testing.T, role, name string) string {
	t.Helper()
	r := s.c.Trivet(t, harness.OperatorContext, "admin", "token", "create", "--role", role, "--name", name)
	if r.Code != 0 {
		t.Fatalf("token create: %s", r.Err)
	}
	return string(bytes.TrimSpace([]byte(r.Out)))
}

// checkLogin logs in with a new token and uses the resulting certificate.
func (s *crashFixture) checkLogin(t *testing.T) {
	t.Helper()
	token := s.createToken(t, "viewer", s.uniqueName("guest"))
	env := []string{"TRIVET_CONFIG=" + filepath.Join(t.TempDir(), "context.yaml")}
	r := harness.Trivet(t, env, "login", "--token", token, "--server", s.c.Dev.Addresses[s.rnd.IntN(3)])
	if r.Code != 0 {
		t.Fatalf("log in: %s", r.Err)
	}
	if r := harness.Trivet(t, env, "admin", "node", "list"); r.Code != 0 {
		t.Errorf("use a new certificate: %s", r.Err)
	}
}

// A keyWriter writes sequential keys until it is stopped.
type keyWriter struct {
	stop func()
	gate sync.Mutex // held to pause the writer

	mu    sync.Mutex
	since time.Time       // guarded by mu; earlier writes are ignored
	keys  map[string]bool // guarded by mu; acknowledged keys to verify
}

func startKeyWriter(c *harness.Cluster) *keyWriter {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	w := &keyWriter{keys: make(map[string]bool)}
	w.stop = func() { cancel(); <-done }
	go func() {
		defer close(done)
		for n := 0; ctx.Err() == nil; n++ {
			w.gate.Lock()
			start, key := time.Now(), fmt.Sprintf("w-%d", n)
			wctx, cancel := context.WithTimeout(ctx, writeTimeout)
			_, err := c.Ops.Clients[n%3].PutConfig(wctx, &operatorv1.PutConfigRequest{Key: key, Value: []byte("v")})
			cancel()
			if err == nil {
				w.ack(key, start)
			}
			w.gate.Unlock()
			<-time.After(writePause)
		}
	}()
	return w
}

func (w *keyWriter) pause()  { w.gate.Lock() }
func (w *keyWriter) resume() { w.gate.Unlock() }

func (w *keyWriter) ack(key string, start time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if start.After(w.since) {
		w.keys[key] = true
	}
}

// acked returns the keys that every server must have.
func (w *keyWriter) acked() map[string]bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return maps.Clone(w.keys)
}

// resetTo replaces the expected keys with those of a restored snapshot.
func (w *keyWriter) resetTo(kept map[string]bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.since, w.keys = time.Now(), maps.Clone(kept)
}

// markVerified drops nine in ten of keys, so that later rounds recheck only a
// sample.
func (w *keyWriter) markVerified(keys map[string]bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for key := range keys {
		if !strings.HasSuffix(key, "0") {
			delete(w.keys, key)
		}
	}
}
