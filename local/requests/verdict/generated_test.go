package verdict

import (
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"trivet/local/requests/inspector"
	"trivet/test/kit/needs"
)

var (
	firstSeed = flag.Uint64("seed", 0, "the first seed of the generated services (default: a fresh one)")
	seedCount = flag.Uint64("seeds", needs.Scale[uint64](40, seedsForTargets), "the number of generated services")
)

// seedsForTargets is the number of seeds from which a sweep must meet the targets.
const seedsForTargets = 1000

// requestsIfUnchanged is the number of requests to a build without a regression. A wrong one gets a single request,
// which is the harder case.
const requestsIfUnchanged = 4

// errorRates holds the share of the regressions that pass, and that of the requests to an unchanged build that do not.
type errorRates struct{ missed, falseAlarms float64 }

var (
	targets = errorRates{missed: 0.05, falseAlarms: 0.01}
	// shortLimits are for 40 seeds. At the targets' rates, chance breaks them in less than one run in a million.
	shortLimits = errorRates{missed: 0.4, falseAlarms: 0.2}
)

// TestGeneratedServices measures both rates of error. With -v, it prints them, and the seeds at which the verdict is wrong.
func TestGeneratedServices(t *testing.T) {
	seeds, limit := *seedCount, shortLimits
	if seeds >= seedsForTargets {
		limit = targets
	}
	first := *firstSeed
	if first == 0 {
		first = uint64(rand.Uint32())
	}
	var planted, missed, unchanged, falseAlarms int
	for seed := first; seed < first+seeds; seed++ {
		var run generatedRun
		synctest.Test(t, func(t *testing.T) { run = runGenerated(t, seed) })
		if run.regression != "" {
			planted++
			if run.report.Failed == 0 {
				missed++
				t.Logf("seed %d (%s): missed %q", seed, run.description, run.regression)
			}
			continue
		}
		for _, result := range run.report.Results {
			unchanged++
			if result.Differences != nil || result.NotChecked != "" {
				falseAlarms++
				t.Logf("seed %d (%s): false alarm: %.300s", seed, run.description, fmt.Sprint(result.NotChecked, result.Differences))
			}
		}
	}
	t.Logf("%d seeds from -seed %d: %d of %d regressions missed; %d false alarms in %d requests",
		seeds, first, missed, planted, falseAlarms, unchanged)
	if float64(missed) > limit.missed*float64(planted) || float64(falseAlarms) > limit.falseAlarms*float64(unchanged) {
		t.Errorf("want rates of at most %+v", limit)
	}
}

type generatedRun struct {
	description string
	// regression is a key of regressions, or "".
	regression string
	report     *Report
}

// runGenerated checks a build of the seed's service. The build of each odd seed has a regression.
func runGenerated(t *testing.T, seed uint64) (run generatedRun) {
	time.Sleep(time.Until(time.Date(2027, 1, 1, 12, 0, 0, 0, time.UTC))) // a bubble begins in 2000, which is no plausible Unix time
	random := rand.New(rand.NewPCG(seed, 0))
	s := newService(random)
	pod := machine{latency: pick[time.Duration](random, 2, 10, 30) * time.Millisecond}
	laptop := machine{
		latency:   pod.latency * pick[time.Duration](random, 1, 1, 3),
		clockSkew: pick(random, 0, 40*time.Millisecond, -3*time.Second),
	}
	requests := requestsIfUnchanged
	if seed%2 == 1 {
		run.regression = pick(random, slices.Sorted(maps.Keys(regressions))...)
		laptop.spoil = regressions[run.regression]
		requests = 1
	}
	run.description = fmt.Sprintf("%.1f writes a second, latencies %v and %v, HTML %t",
		s.writesPerSecond, pod.latency, laptop.latency, s.isHTML)

	r := &inspector.Request{Detail: s.encode(s.read(time.Now(), pod.latency))}
	_, report, err := Plan([]*inspector.Request{r}, Rules{Diff: true})
	if err != nil {
		t.Fatal(err)
	}
	for range requests {
		if _, _, err := report.Check(t.Context(), r, *s.start(laptop), s.start(pod)); err != nil {
			t.Fatal(err)
		}
	}
	run.report = report
	return run
}
