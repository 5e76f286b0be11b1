package bench

import (
	"fmt"
	"slices"
)

// A tunnelTally holds measurements by case and design, in round order.
type tunnelTally struct {
	cases []tunnelCase
	// tunneled holds a design's measurements, and raw the raw TCP baseline around
	// each.
	tunneled, raw map[[2]string][]measurement
	verdicts      []Target
}

func newTunnelTally() *tunnelTally {
	return &tunnelTally{tunneled: make(map[[2]string][]measurement), raw: make(map[[2]string][]measurement)}
}

func (t *tunnelTally) add(name, design string, tunneled, raw measurement) {
	key := [2]string{name, design}
	t.tunneled[key] = append(t.tunneled[key], tunneled)
	t.raw[key] = append(t.raw[key], raw)
}

// samples returns the values of metric from the rounds that have it.
func samples(rounds []measurement, metric string) []float64 {
	var out []float64
	for _, f := range rounds {
		if v, ok := f[metric]; ok {
			out = append(out, v)
		}
	}
	return out
}

func (t *tunnelTally) values(name, design, metric string) []float64 {
	return samples(t.tunneled[[2]string{name, design}], metric)
}

// addRows adds the measurements to res. Every design is compared with raw TCP, and
// the native one also with all others.
func (t *tunnelTally) addRows(res *Result) {
	for _, c := range t.cases {
		var around []measurement
		for _, d := range allDesigns() {
			around = append(around, t.raw[[2]string{c.name, d}]...)
		}
		res.Add(c.name+": "+rawTCP, c.metrics[0].name, c.metrics[0].unit, samples(around, c.metrics[0].name))
		for _, d := range allDesigns() {
			for _, m := range c.metrics {
				values := t.values(c.name, d, m.name)
				if len(values) == 0 {
					continue
				}
				res.Add(c.name+": "+d, m.name, m.unit, values)
				res.Compare(rawTCP, values, samples(t.raw[[2]string{c.name, d}], m.name))
				if d != native {
					continue
				}
				for _, other := range allDesigns() {
					if other != native {
						res.Compare(other, values, t.values(c.name, other, m.name))
					}
				}
			}
		}
	}
}

// addTargets adds to res the performance targets for which there are measurements.
func (t *tunnelTally) addTargets(res *Result) {
	medianOf := func(v []float64) float64 { return round(median(slices.Sorted(slices.Values(v)))) }
	for _, direction := range []string{"in", "out"} {
		one, many := "bulk "+direction+", 1 stream", "bulk "+direction+", 64 streams"
		cpu := t.values(one, native, metricCPUPerGiB)
		if len(cpu) == 0 {
			continue
		}
		t.atMost(one+": CPU s/GiB", 5, medianOf(cpu))
		for _, x := range []struct {
			design string
			want   float64
		}{{overSSH, 2}, {overStunnel, 2}, {grpcDefault, 2}, {grpcTuned, 1.5}} {
			for _, m := range []string{metricRate, metricGiBPerCPU} {
				if got, ok := ratioOf(t.values(one, native, m), t.values(one, x.design, m)); ok {
					t.atLeast(fmt.Sprintf("%s: %s vs. %s", one, m, x.design), x.want, got)
				}
			}
		}
		if got, ok := ratioOf(t.values(many, native, metricRate), t.values(one, native, metricRate)); ok {
			t.atLeast(many+" vs. 1", 0.8, got)
		}
		if cpu := t.values(one, grpcTuned, metricCPUPerGiB); len(cpu) > 0 {
			t.atMost(one+": gRPC tunnel CPU s/GiB", 6, medianOf(cpu))
		}
		if values := t.values(one, grpcTuned, metricAllocated); len(values) > 0 {
			t.atMost(one+": gRPC tunnel allocations, % of bytes transferred", 5, medianOf(values))
		}
	}
	const roundTripCase = "64 B round trip, 1 connection"
	if got, ok := ratioOf(t.values(roundTripCase, native, metricP50), t.values(roundTripCase, splicing, metricP50)); ok {
		t.atMost(roundTripCase+": p50 vs. "+splicing, 2, got)
	}
	const connectCase = "connections, 16 at a time"
	if values := t.values(connectCase, native, metricRate); len(values) > 0 {
		t.atLeast(connectCase+": per second", 1200, medianOf(values))
		if got, ok := ratioOf(values, t.values(connectCase, overSSH, metricRate)); ok {
			t.atLeast(connectCase+" vs. "+overSSH, 2, got)
		}
	}
	res.Targets = append(res.Targets, t.verdicts...)
}

func (t *tunnelTally) atMost(name string, want, got float64) {
	t.verdicts = append(t.verdicts, Target{Name: name, Want: fmt.Sprintf("<= %g", want), Got: got, Met: got <= want})
}

func (t *tunnelTally) atLeast(name string, want, got float64) {
	t.verdicts = append(t.verdicts, Target{Name: name, Want: fmt.Sprintf(">= %g", want), Got: got, Met: got >= want})
}
