package httpfilter

import (
	"math"
	"slices"
	"time"

	"trivet/internal/http/http1"
)

// StepTime is the CPU time of a step, which is one instruction of a regular expression
// applied to one byte. Most expressions need far fewer steps than they are charged.
const StepTime = 15 * time.Nanosecond

// PortSteps limits the steps that all filters of a port take on one request, to about 4 ms.
const PortSteps = 256 << 10

// The number of field names that can be compared, and of bytes that can be searched for a
// literal, in the time of a step.
const namesPerStep, bytesPerStep = 8, 32

// A Budget limits the steps that several filters take on one request. Each has an equal part of
// one half, whatever the others do. The other half goes to those that need it first.
type Budget struct {
	own, shared int
	// Steps counts the steps taken.
	Steps int
}

// NewBudget returns a Budget for the given number of filters.
func NewBudget(steps, filters int) Budget {
	return Budget{own: steps / 2 / max(filters, 1), shared: steps / 2}
}

// Match is like [Filter.Match]. If the budget does not suffice, both results are false.
func (b *Budget) Match(f *Filter, req *http1.Request) (matched, decided bool) {
	m := meter{limit: b.own + b.shared}
	matched = f.match(req, &m) && !m.exceeded
	b.shared -= max(m.used-b.own, 0)
	b.Steps += m.used
	return matched, !m.exceeded
}

// A meter counts the steps of one filter.
type meter struct {
	limit, used int
	exceeded    bool
}

func unlimited() *meter { return &meter{limit: math.MaxInt} }

// allow reports whether n more steps may be taken, and counts them if so.
func (m *meter) allow(n int) bool {
	m.exceeded = m.exceeded || n > m.limit-m.used
	if !m.exceeded {
		m.used += n
	}
	return !m.exceeded
}

// The memory of an [http1.Request] and of an [http1.Field], without their text.
const requestMemory, fieldMemory = 192, 48

// Measure returns the bytes that [Filter.Extract] allocates for req, and the most steps that it
// takes to make and to match the copy.
func (f *Filter) Measure(req *http1.Request) (size, steps int) {
	fields, text := f.countParts(req)
	steps = text
	for i := range f.paths {
		steps += (f.paths[i].size + 1) * len(req.Target)
	}
	for i := range f.headers {
		steps += len(req.Fields) + f.headers[i].size*len(req.Get(f.headers[i].name))
	}
	return requestMemory + fields*fieldMemory + text, steps
}

// CopySteps returns the steps of [Filter.Measure] and of [Filter.Extract], given the size that
// the former has returned.
func (f *Filter) CopySteps(req *http1.Request, size int) int {
	const passes = 4 // over all pairs of a field and a condition
	return passes*len(req.Fields)*len(f.headers)/namesPerStep + size/bytesPerStep
}

// countParts returns the number of fields and the bytes of text that f examines.
func (f *Filter) countParts(req *http1.Request) (fields, text int) {
	text = len(req.Method)
	if len(f.paths) > 0 {
		text += len(req.Target)
	}
	for _, field := range req.Fields {
		if f.examines(field) {
			fields++
			text += len(field.Name) + len(field.Value)
		}
	}
	return fields, text
}

func (f *Filter) examines(field http1.Field) bool {
	return slices.ContainsFunc(f.headers, func(h header) bool { return field.Is(h.name) || (h.name == KeyHeader && field.Is("baggage")) })
}

// Extract returns a copy of the parts of req that f examines.
func (f *Filter) Extract(req *http1.Request) *http1.Request {
	fields, size := f.countParts(req)
	text := make([]byte, 0, size)
	clone := func(b []byte) []byte {
		text = append(text, b...)
		return slices.Clip(text[len(text)-len(b):])
	}
	parts := &http1.Request{Head: http1.Head{Fields: make([]http1.Field, 0, fields)}, Method: clone(req.Method)}
	if len(f.paths) > 0 {
		parts.Target = clone(req.Target)
	}
	for _, field := range req.Fields {
		if f.examines(field) {
			parts.Fields = append(parts.Fields, http1.Field{Name: clone(field.Name), Value: clone(field.Value)})
		}
	}
	return parts
}
