package actors

import (
	"context"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"trivet/fsm"
	"trivet/internal/actor"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/test/kit/strict"
)

// newLargeState returns a replicator with the given number of sessions, half of
// them agents, and intercepts.
func newLargeState(tb testing.TB, sessions, intercepts int) *fakeReplicator {
	tb.Helper()
	w := newFakeReplicator(tb, fsm.Options{})
	var cmds []*commandv1.Command
	flush := func() {
		w.apply(cmds...)
		cmds = nil
	}
	for i := range sessions / 2 {
		cmds = append(cmds, arriveOwnAgent(sessionName(i)), arriveClient(sessionName(i)))
		if len(cmds) >= 256 {
			flush()
		}
	}
	for i := range intercepts {
		icept := createIntercept(sessionName(i%(sessions/2)), sessionName(i), 0)
		icept.GetCreateIntercept().Spec.Workload = "w" + sessionName(i%(sessions/2))
		cmds = append(cmds, icept)
		if len(cmds) >= 256 {
			flush()
		}
	}
	flush()
	if got := w.m.Root().Len(fsm.TableIntercepts); got != intercepts {
		tb.Fatalf("%d intercepts, want %d", got, intercepts)
	}
	return w
}

// liveHeap returns the heap size after a garbage collection.
func liveHeap() int64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}

// BenchmarkStart measures the time and memory that a new leader needs to become
// ready.
func BenchmarkStart(b *testing.B) {
	b.Cleanup(strict.AllowBlocking())
	for _, bc := range []struct {
		name                 string
		sessions, intercepts int
	}{
		{"100k sessions", 100_000, 0},
		{"10k intercepts", 20_000, 10_000},
		{"100k sessions, 10k intercepts", 100_000, 10_000},
	} {
		b.Run(bc.name, func(b *testing.B) {
			w := newLargeState(b, bc.sessions, bc.intercepts)
			sys := actor.NewSystem(actor.Options{})
			defer func() { _ = sys.Shutdown(context.Background()) }()
			var took time.Duration
			before := liveHeap()
			var grown int64
			for b.Loop() {
				start := time.Now()
				l, err := StartLeader(context.Background(), sys, Config{Term: 1, Replicator: w})
				if err != nil {
					b.Fatal(err)
				}
				<-l.Ready()
				took += time.Since(start)
				grown = liveHeap() - before
				if err := l.Stop(context.Background()); err != nil {
					b.Fatal(err)
				}
				l = nil
				runtime.GC()
			}
			b.ReportMetric(float64(took.Milliseconds())/float64(b.N), "ms/ready")
			b.ReportMetric(float64(grown)/float64(bc.sessions+bc.intercepts), "B/row")
		})
	}
}

// BenchmarkTouch measures one Remain among 100,000 sessions, from all cores.
func BenchmarkTouch(b *testing.B) {
	b.Cleanup(strict.AllowBlocking())
	w := newLargeState(b, 100_000, 0)
	sys := actor.NewSystem(actor.Options{})
	defer func() { _ = sys.Shutdown(context.Background()) }()
	l, err := StartLeader(context.Background(), sys, Config{Term: 1, Replicator: w})
	if err != nil {
		b.Fatal(err)
	}
	<-l.Ready()
	ids := make([]string, 0, 50_000)
	for i := range cap(ids) {
		ids = append(ids, "agent:"+sessionName(i))
	}
	b.ReportAllocs()
	b.ResetTimer()
	b.RunParallel(func(pb *testing.PB) {
		for i := 0; pb.Next(); i++ {
			if !l.Touch(ids[i%len(ids)], time.Time{}) {
				b.Error("unknown session")
				return
			}
		}
	})
	b.StopTimer()
	if err := l.Stop(context.Background()); err != nil {
		b.Fatal(err)
	}
}

// BenchmarkAttachments measures a full report of a server that holds the
// streams of 33,000 sessions.
func BenchmarkAttachments(b *testing.B) {
	b.Cleanup(strict.AllowBlocking())
	w := newLargeState(b, 100_000, 0)
	sys := actor.NewSystem(actor.Options{})
	defer func() { _ = sys.Shutdown(context.Background()) }()
	l, err := StartLeader(context.Background(), sys, Config{Term: 1, Replicator: w})
	if err != nil {
		b.Fatal(err)
	}
	<-l.Ready()
	atts := make([]Attachment, 33_000)
	for i := range atts {
		atts[i] = Attachment{SessionID: "agent:" + sessionName(i), DialStreams: 1, WatchStreams: 3}
	}
	for b.Loop() {
		l.SetAttachments("a", "boot", true, atts)
	}
	if err := l.Stop(context.Background()); err != nil {
		b.Fatal(err)
	}
}

// addSessions creates n sessions with arrive.
func addSessions(w *fakeReplicator, n int, arrive func(id string) *commandv1.Command) {
	for first := 0; first < n; first += 256 {
		var cmds []*commandv1.Command
		for i := first; i < min(first+256, n); i++ {
			cmds = append(cmds, arrive(sessionName(i)))
		}
		w.apply(cmds...)
	}
}

// arriveOwnAgent is like arriveAgent, with a workload for each agent.
func arriveOwnAgent(id string) *commandv1.Command {
	cmd := arriveAgent(id, 1)
	cmd.GetArriveAgent().Info.Name = "w" + id
	return cmd
}

// BenchmarkSnapshot measures `trivet admin actors` with 30,000 agents.
func BenchmarkSnapshot(b *testing.B) {
	b.Cleanup(strict.AllowBlocking())
	w := newFakeReplicator(b, fsm.Options{})
	addSessions(w, 30_000, arriveOwnAgent)
	sys := actor.NewSystem(actor.Options{})
	defer func() { _ = sys.Shutdown(context.Background()) }()
	l, err := StartLeader(context.Background(), sys, Config{Term: 1, Replicator: w})
	if err != nil {
		b.Fatal(err)
	}
	<-l.Ready()
	b.ReportAllocs()
	for b.Loop() {
		sys.Snapshot(50)
	}
}

func TestMemoryPerSession(t *testing.T) {
	const sessions = 10_000
	for name, tc := range map[string]struct {
		arrive func(id string) *commandv1.Command
		limit  int64 // bytes
	}{
		"client": {arriveClient, 256},
		"agent":  {arriveOwnAgent, 2560},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, s *fixture) {
				addSessions(s.fakeReplicator, sessions, tc.arrive)
				before := liveHeap()
				s.start()
				<-s.leader.Ready()
				synctest.Wait()
				each := (liveHeap() - before) / sessions
				if each > tc.limit {
					t.Errorf("%d bytes for each session, want at most %d", each, tc.limit)
				}
				t.Logf("%d bytes for each session", each)
			})
		})
	}
}
