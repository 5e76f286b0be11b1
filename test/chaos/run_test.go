//go:build e2e

package chaos

import (
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"trivet/dev/launch"
)

func TestJudgeGrowth(t *testing.T) {
	for _, tt := range []struct {
		name     string
		resource resource
		value    func(round int) int
		grew     bool
	}{
		{"flat", goroutines, func(int) int { return 100 }, false},
		{"warm-up", memory, func(round int) int { return min(round, 60) }, false},
		{"spikes", descriptors, func(round int) int { return 30 + round*(round%5/4) }, false},
		{"leaked goroutines", goroutines, func(round int) int { return 500 + round/10 }, true},
		{"leaked descriptors", descriptors, func(round int) int { return 30 + round/10 }, true},
		{"leaked memory", memory, func(round int) int { return 20 + round/10 }, true},
	} {
		s := &subject{name: "server", samples: map[resource][]float64{}}
		for round := range 210 {
			s.samples[tt.resource] = append(s.samples[tt.resource], float64(tt.value(round)))
		}
		if growth, err := judgeGrowth([]*subject{s}); (err != nil) != tt.grew {
			t.Errorf("%s: got %+v, %v; want growth: %t", tt.name, growth, err, tt.grew)
		}
	}
}

func TestWrongDataIsNeverPermitted(t *testing.T) {
	for _, tt := range []struct {
		echo    string
		allowed damage
		fatal   bool
	}{
		{"abXd", damagesAnything, true},
		{"aX", damagesAnything, true},
		{"ab", breaksOpen, false},
		{"ab", failsNew, true},
	} {
		var cause error
		r := &run{abort: func(err error) { cause = err }}
		r.judgeFailure(&route{allowed: tt.allowed}, breaksOpen, readEcho(strings.NewReader(tt.echo), []byte("abcd")))
		if errors.As(cause, new(*Violation)) != tt.fatal {
			t.Errorf("%+v: the run ended with %v", tt, cause)
		}
	}
}

func TestEmptyRunFails(t *testing.T) {
	for _, suite := range []*Suite{Raft, Operate, Strike, System, Soak, Siege} {
		if err := (&Result{Steps: make([]Step, 1)}).checkCoverage(suite.required); err == nil {
			t.Error("a run without load passed")
		}
	}
}

func TestScheduleIsDeterministic(t *testing.T) {
	const rounds = 3
	generate := func(seed uint64) (names []string) {
		for n, k := range schedule(seed, System.faults) {
			if n > rounds*len(System.faults) {
				break
			}
			names = append(names, k.name)
		}
		return names
	}
	first := generate(1)
	if d := cmp.Diff(first, generate(1)); d != "" {
		t.Errorf("the same seed gave another schedule (-first +second):\n%s", d)
	}
	if cmp.Equal(first, generate(2)) {
		t.Error("another seed gave the same schedule")
	}
	want := slices.Sorted(slices.Values(System.Faults()))
	for round := range slices.Chunk(first, len(want)) {
		if d := cmp.Diff(want, slices.Sorted(slices.Values(round))); d != "" {
			t.Errorf("a round does not have each fault once (-want +got):\n%s", d)
		}
	}
}

func TestMainFaultsComeFirstAndHitBothRoles(t *testing.T) {
	hit := make(map[string][]aim)
	for n, k := range schedule(1, Raft.faults) {
		if n > new(run).countRequired(Raft.faults) {
			break
		}
		hit[k.name] = slices.Sorted(slices.Values(append(hit[k.name], k.aim)))
	}
	both := []aim{atLeader, atFollower}
	want := map[string][]aim{"kill": both, "freeze": both, "partition": both, "actor-crash": both, "logs-blocked": both, "node-disk-frozen": both}
	want["all-disks-slow"], want["all-disks-low"] = []aim{atAll}, []aim{atAll}
	if d := cmp.Diff(want, hit); d != "" {
		t.Errorf("the shortest run (-want +got):\n%s", d)
	}
}

func TestInvalidOptions(t *testing.T) {
	for name, o := range map[string]Options{
		"nothing":       {},
		"no duration":   {Suite: Raft, Exe: "trivet"},
		"unknown fault": {Suite: Raft, Exe: "trivet", Duration: 1, Faults: []string{"earthquake"}},
		"unknown bug":   {Suite: Raft, Exe: "trivet", Duration: 1, Plant: "moth"},
	} {
		if err := o.validate(); err == nil {
			t.Errorf("%s: validate() = nil, want an error", name)
		}
	}
}

func TestTimeoutReportsTheProbe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &run{Options: Options{Suite: Raft}}
		err := r.await(t.Context(), CheckRecovery, func(context.Context) error { return errors.New("server-3 is behind") })
		if v, ok := errors.AsType[*Violation](err); !ok || v.Check != CheckRecovery || !strings.Contains(v.Message, "server-3 is behind") {
			t.Errorf("await() = %v, want a violation with the probe's error", err)
		}
	})
}

// A server that gave up on a failing disk may exit after the fault is healed. It must then
// be restarted, but only once.
func TestRestartAfterLateExit(t *testing.T) {
	base, err := (&launch.Cluster{Exe: "sleep", Dir: t.TempDir()}).NewServer("server-1")
	if err != nil {
		t.Fatal(err)
	}
	base.Args = []string{"600"}
	s := &server{Server: base, mayExit: true}
	r := &run{Options: Options{Progress: io.Discard}, servers: []*server{s}}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if err := errors.Join(s.Start(), r.restartIfExited(s)); err != nil || !s.mayExit {
		t.Fatalf("restartIfExited() on a running server = %v, want no action", err)
	}
	for _, wantRunning := range []bool{true, false} {
		if err := s.Signal(syscall.SIGTERM); err != nil {
			t.Fatal(err)
		}
		if _, err := s.Wait(ctx); err != nil {
			t.Fatal(err)
		}
		if err := r.restartIfExited(s); err != nil || s.Running() != wantRunning {
			t.Fatalf("Running() = %t, want %t; error %v", s.Running(), wantRunning, err)
		}
	}
	if r.checkProcesses() == nil {
		t.Error("the second exit is not a violation")
	}
}
