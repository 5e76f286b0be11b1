//go:build linux

package sim

import (
	"fmt"
	"time"
)

// traceLines is the number of trace lines retained.
const traceLines = 80

// line is one trace record.
type line struct {
	at      time.Duration
	step    uint64
	action  string
	subject string
	a, b    uint64
}

func (l line) String() string {
	return fmt.Sprintf("%8d %12.3fms %-18s %-24s %d %d", l.step, float64(l.at)/1e6, l.action, l.subject, l.a, l.b)
}

// trace retains the latest lines and a hash of all lines, which identifies the run.
type trace struct {
	lines [traceLines]line
	n     uint64
	hash  uint64
}

const (
	fnvOffset = 14695981039346656037
	fnvPrime  = 1099511628211
)

func (t *trace) add(l line) {
	t.lines[t.n%traceLines] = l
	t.n++
	h := t.hash
	for _, s := range []string{l.action, l.subject} {
		for i := range len(s) {
			h = (h ^ uint64(s[i])) * fnvPrime
		}
	}
	for _, v := range []uint64{uint64(l.at), l.step, l.a, l.b} {
		h = (h ^ v) * fnvPrime
	}
	t.hash = h
}

// last returns the retained lines, oldest first.
func (t *trace) last() []string {
	var out []string
	for i := max(t.n, traceLines) - traceLines; i < t.n; i++ {
		out = append(out, t.lines[i%traceLines].String())
	}
	return out
}
