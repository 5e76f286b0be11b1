//go:build linux

package bench

import (
	"fmt"
	"time"
)

// A tally holds samples by case and store, in round order.
type tally struct{ samples map[[2]string][]sample }

func newTally() *tally { return &tally{samples: make(map[[2]string][]sample)} }

func (t *tally) add(name, store string, s sample) {
	key := [2]string{name, store}
	t.samples[key] = append(t.samples[key], s)
}

func (t *tally) values(name, store string, value func(sample) float64) []float64 {
	var out []float64
	for _, s := range t.samples[[2]string{name, store}] {
		out = append(out, value(s))
	}
	return out
}

func perSecond(s sample) float64 { return s.perSecond }

// millis converts d to milliseconds.
func millis(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

func addRaftRows(res *Result, c raftCase, stores []*store, t *tally) {
	for _, st := range stores {
		rates := t.values(c.name, st.name, perSecond)
		name := c.name + ": " + st.name
		res.Add(name, "rate", "/s", rates)
		if _, ok := st.dialect.(trivetDialect); ok {
			for _, base := range []string{etcdTLS, etcdPlain} {
				res.Compare(base, rates, t.values(c.name, base, perSecond))
			}
		}
		res.Add(name, "p50", "ms", t.values(c.name, st.name, func(s sample) float64 { return millis(s.p50) }))
		res.Add(name, "p99", "ms", t.values(c.name, st.name, func(s sample) float64 { return millis(s.p99) }))
		res.Add(name, "server CPU", "s/10k", t.values(c.name, st.name, func(s sample) float64 { return s.cpu.Seconds() }))
	}
}

func addRaftTargets(res *Result, stores []*store, t *tally) {
	var ours []string
	for _, st := range stores {
		if _, ok := st.dialect.(trivetDialect); ok {
			ours = append(ours, st.name)
		}
	}
	for _, name := range ours {
		const spread, direct, want = "put, 1 writer, over all servers", "put, 1 writer, to the leader", 0.75
		if ratio, ok := ratioOf(t.values(spread, name, perSecond), t.values(direct, name, perSecond)); ok {
			res.Targets = append(res.Targets, Target{
				Name: fmt.Sprintf("%s: %s vs. its leader", spread, name), Want: fmt.Sprint(">= ", want), Got: ratio, Met: ratio >= want,
			})
		}
	}
	for _, want := range raftTargetList() {
		for _, name := range ours {
			addEtcdTargets(res, t, want.name, name, want.want)
		}
	}
}

// addEtcdTargets requires the rate of a store in a case to be at least want times that of each etcd that was measured.
func addEtcdTargets(res *Result, t *tally, caseName, storeName string, want float64) {
	for _, base := range []string{etcdTLS, etcdPlain} {
		if ratio, ok := ratioOf(t.values(caseName, storeName, perSecond), t.values(caseName, base, perSecond)); ok {
			res.Targets = append(res.Targets, Target{
				Name: fmt.Sprintf("%s: %s vs. %s", caseName, storeName, base),
				Want: fmt.Sprintf(">= %.1f", want), Got: ratio, Met: ratio >= want,
			})
		}
	}
}
