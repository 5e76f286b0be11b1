//go:build e2e

package proof

import (
	"cmp"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"trivet/test/chaos"
	"trivet/test/chaos/check"
	"trivet/test/chaos/planted"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
)

const (
	chaosDuration = 15 * time.Minute
	// chaosDurationEnv overrides the duration of TestChaos and TestSiege.
	chaosDurationEnv = "TRIVET_CHAOS_DURATION"
	siegeDuration    = 10 * time.Minute
	soakDuration     = 30 * time.Minute
	// strikesEnv overrides the number of strikes in TestStrikes.
	strikesEnv = "TRIVET_STRIKES"
	// detectTimeout bounds the search for one planted bug.
	detectTimeout = 2 * time.Minute
	// detectRunDuration is the length of one attempt. The checkers run at its end.
	detectRunDuration = 25 * time.Second
)

// runChaos performs a run with a random seed, using a binary with the given build tags.
func runChaos(t *testing.T, o chaos.Options, tags ...string) *chaos.Result {
	t.Helper()
	needs.Proof(t)
	if err := o.Suite.CheckSupported(); err != nil {
		t.Skipf("SKIP reason: %v", err)
	}
	o.Progress = t.Output()
	if o.Plant == "" {
		o.Exe = harness.Binary(t, tags...)
	}
	res, err := chaos.Execute(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	res.Text(t.Output(), "")
	// A run that fails as it should leaves nothing behind.
	t.Cleanup(func() {
		if !t.Failed() {
			_ = os.RemoveAll(res.Dir)
		}
	})
	return res
}

func mustPass(t *testing.T, o chaos.Options, tags ...string) {
	t.Helper()
	if res := runChaos(t, o, tags...); !res.Passed() || len(res.Skipped) > 0 {
		t.Errorf("violations: %v; skipped faults: %v", res.Violations, res.Skipped)
	}
}

// TestChaos injects every brief fault into the servers.
func TestChaos(t *testing.T) {
	mustPass(t, chaos.Options{Suite: chaos.Raft, Faults: chaos.Raft.Faults(), Duration: durationOr(t, chaosDuration)}, chaos.Tags)
}

func durationOr(t *testing.T, d time.Duration) time.Duration {
	t.Helper()
	d, err := time.ParseDuration(cmp.Or(os.Getenv(chaosDurationEnv), d.String()))
	if err != nil {
		t.Fatalf("%s: %v", chaosDurationEnv, err)
	}
	return d
}

// TestStrikes fails servers and commands in the middle of every operation.
func TestStrikes(t *testing.T) {
	strikes, err := strconv.Atoi(cmp.Or(os.Getenv(strikesEnv), "200"))
	if err != nil {
		t.Fatalf("%s: %v", strikesEnv, err)
	}
	mustPass(t, chaos.Options{Suite: chaos.Strike, Strikes: strikes, Clusters: 4, Brief: true})
}

// TestSiege lets callers without a grant attack every listener of an installation with the chart's defaults.
func TestSiege(t *testing.T) {
	mustPass(t, chaos.Options{Suite: chaos.Siege, Duration: durationOr(t, siegeDuration)})
}

// TestSystemChaos injects every lasting fault.
func TestSystemChaos(t *testing.T) {
	mustPass(t, chaos.Options{Suite: chaos.System, Duration: chaosDuration}, chaos.Tags)
}

// TestSoak checks that no process grows under churn.
func TestSoak(t *testing.T) { mustPass(t, chaos.Options{Suite: chaos.Soak, Duration: soakDuration}) }

// TestPlantedBugsAreFound validates the checkers: it runs servers with deliberate
// bugs and requires each bug to be detected.
func TestPlantedBugsAreFound(t *testing.T) {
	for _, bug := range []struct {
		name planted.Bug
		// first is the check that the report must start with.
		first  chaos.Check
		faults []string
	}{
		{planted.LostWrite, check.NoLostWrite, []string{"kill"}},
		{planted.StaleRead, check.NoStaleRead, []string{"partition", "asymmetric", "delay"}},
		{planted.DroppedByte, chaos.CheckBytes, []string{"kill"}},
		{planted.EarlyExpiry, "expiry", []string{"client-cut"}},
		{planted.SkippedEvent, "watch", []string{"restart", "partition"}},
		{planted.DoubleApply, "exactly once", []string{"kill", "freeze"}},
	} {
		t.Run(string(bug.name), func(t *testing.T) {
			o := chaos.Options{Suite: chaos.Raft, Duration: detectRunDuration, Faults: bug.faults, Plant: bug.name}
			for searched := time.Duration(0); searched < detectTimeout; {
				res := runChaos(t, o)
				searched += res.Elapsed
				if !res.Passed() && res.Violations[0].Check == bug.first {
					t.Logf("found after %s: %s", searched.Round(time.Second), res.Violations[0])
					return
				}
			}
			t.Errorf("not found within %s", detectTimeout)
		})
	}
}

// TestPlantedSystemBugsAreFound reverts one fix at a time. The run must fail during the
// matching fault, and for the matching reason.
func TestPlantedSystemBugsAreFound(t *testing.T) {
	for _, bug := range []struct {
		name  planted.Bug
		fault string
		// violation is a regular expression.
		violation string
	}{
		{planted.NoModuleFailover, "server-lost", `^programs: |^commands: trivet module deploy`},
		{planted.NoBundleRepair, "servers-replaced", `^programs: |^status: .*module list`},
		{planted.NoRevocationAtNode, "client-denied", `^revocation: `},
		{planted.LeaderOnlyLeases, "quorum-lost", `^steering: `},
		{planted.TimeRatchet, "clock-leader", `^clock: `},
	} {
		t.Run(string(bug.name), func(t *testing.T) {
			o := chaos.Options{Suite: chaos.System, Duration: 2 * detectTimeout, Faults: []string{bug.fault}, Plant: bug.name}
			res := runChaos(t, o)
			if res.Passed() || !strings.HasSuffix(res.Step, bug.fault) || !regexp.MustCompile(bug.violation).MatchString(res.Violations[0].Error()) {
				t.Errorf("got %v during %s, want a match for %q", res.Violations, res.Step, bug.violation)
			}
		})
	}
}

// TestPlantedRepairBugsAreFound takes out one safeguard of the repairs at a time. One procedure must then
// let a denied user in, or lose a write in silence.
func TestPlantedRepairBugsAreFound(t *testing.T) {
	for _, bug := range []struct {
		name      planted.Bug
		procedure string
	}{
		{planted.DiscardApplied, "old-copy"},
		{planted.SilentDenial, "servers-return"},
		{planted.TrustOldUsers, "restore-new"},
		{planted.TrustOldUsers, "recover"},
	} {
		t.Run(string(bug.name)+"/"+bug.procedure, func(t *testing.T) {
			res := runChaos(t, chaos.Options{Suite: chaos.Operate, Duration: time.Second, Faults: []string{bug.procedure}, Plant: bug.name})
			if res.Passed() || !slices.Contains([]chaos.Check{chaos.CheckDenial, chaos.CheckWrites}, res.Violations[0].Check) {
				t.Errorf("got %v, want a denied user who gets in, or a lost write", res.Violations)
			}
		})
	}
}

// TestPlantedRepairBugsAreSimulated does the same for the safeguards that the simulation runs.
func TestPlantedRepairBugsAreSimulated(t *testing.T) {
	needs.Proof(t)
	bench, err := planted.Build(t.Context(), t.TempDir(), "trivet-bench")
	if err != nil {
		t.Fatal(err)
	}
	for bug, failure := range map[planted.Bug]string{
		planted.DiscardApplied: "says that a write is lost",
		planted.TrustOldUsers:  "a denied user gets in",
	} {
		t.Run(string(bug), func(t *testing.T) {
			// The search ends with the first failure, usually within twenty seeds.
			cmd := exec.CommandContext(t.Context(), bench, "sim", "--duration", "10m")
			cmd.Env = append(os.Environ(), planted.Variable+"="+string(bug))
			out, err := cmd.Output()
			verdict := regexp.MustCompile(`FAIL: .*`).Find(out)
			t.Logf("%s", verdict)
			if err == nil || !strings.Contains(string(verdict), failure) {
				t.Errorf("got %v, want a failure with %q:\n%s", err, failure, out)
			}
		})
	}
}
