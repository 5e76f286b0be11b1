//go:build linux

package bench

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"
)

const (
	// checkRounds is the fewest for which an interval ignores one outlier on each side.
	checkRounds = 8
	// checkTolerance is the share by which a figure may be worse than the base's.
	checkTolerance = 0.05
)

// Check compares the tunnels of the trivet binary exe with those of base, in the same rounds.
// If exe is clearly slower, it returns both the result and an error.
func Check(ctx context.Context, exe, base string, progress io.Writer) (*Result, error) {
	o := TunnelOptions{Exe: exe, Compare: base, Rounds: checkRounds, Progress: progress}
	suites := checkSuites()
	for _, s := range suites {
		if missing := missingProgram(s.programs...); missing != "" {
			return nil, fmt.Errorf("%s is not installed: run `make deps`", missing)
		}
	}
	return findLoss(suites, func(suites ...tunnelSuite) (*Result, error) { return o.run(ctx, suites) })
}

// checkSuites returns loopbackSuites with the base as the only baseline.
func checkSuites() []tunnelSuite {
	suites := loopbackSuites(time.Second)
	for i := range suites {
		s := &suites[i]
		s.others = nil
		for j := range s.cases {
			s.cases[j].targets = slices.Concat(
				checkPath(*s, subjectTrivet, subjectCompare),
				checkPath(*s, subjectDirect, subjectCompareDirect),
				checkPath(*s, subjectManager, subjectCompareManager),
			)
		}
	}
	return suites
}

func checkPath(s tunnelSuite, subject, base string) []targetSpec {
	rate := atLeast(metricRate, 1-checkTolerance).times(base).of(subject)
	cpu := func(metric string) targetSpec { return atMost(metric, 1+checkTolerance).times(base).of(subject) }
	if s.nginx {
		return []targetSpec{rate, cpu(metricCPUPerRequest), noFailures.of(subject)}
	}
	return []targetSpec{rate, cpu(metricCPUPerGiB)}
}

// findLoss measures suites with run, and fails if a target is clearly missed twice. Among that many
// targets, one clear miss can be chance, or the luck of one set of processes.
func findLoss(suites []tunnelSuite, run func(...tunnelSuite) (*Result, error)) (*Result, error) {
	res, err := run(suites...)
	if err != nil {
		return nil, err
	}
	for _, s := range suites {
		for _, c := range s.cases {
			suspects := clearMisses(res, c)
			if len(suspects) == 0 {
				continue
			}
			s.cases = []tunnelCase{c}
			again, err := run(s)
			if err != nil {
				return nil, err
			}
			if t, ok := findRepeatedMiss(suspects, clearMisses(again, c)); ok {
				return res, fmt.Errorf("clear loss in two runs: %s is %.2f, want %s", t.Name, t.Got, t.Want)
			}
			res.Note("%s: a second run did not confirm the loss", c.name)
		}
	}
	return res, nil
}

// findRepeatedMiss returns a target of second that is also in first.
func findRepeatedMiss(first, second []Target) (Target, bool) {
	for _, t := range second {
		if slices.ContainsFunc(first, func(earlier Target) bool { return earlier.Name == t.Name }) {
			return t, true
		}
	}
	return Target{}, false
}

// clearMisses returns the targets of c that res misses by more than the noise.
func clearMisses(res *Result, c tunnelCase) []Target {
	return slices.DeleteFunc(slices.Clone(res.Targets), func(t Target) bool {
		return t.Met || t.WithinNoise || !strings.HasPrefix(t.Name, c.name+": ")
	})
}
