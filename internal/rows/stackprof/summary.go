package stackprof

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// Frames that stand for no function. Neither do "[anonymous]", which is the code of a JIT
// compiler, and offsets such as "libc.so.6+0x1a2b".
const (
	FrameUnknown = "[unknown]"
	// FrameTruncated replaces the outer frames of a stack.
	FrameTruncated = "[truncated]"
	// FrameNoStack is the whole stack of a sample that was only counted.
	FrameNoStack = "[no stack]"
	// FrameKernel replaces the kernel stack for users who may not see it.
	FrameKernel = "[kernel]"
)

func isUnnamed(frame string) bool {
	frame = strings.TrimSuffix(frame, KernelSuffix)
	return frame == FrameUnknown || frame == "[anonymous]" || strings.Contains(frame, "+0x")
}

// isInterpreted reports whether a frame has the form "function (source file)".
func isInterpreted(frame string) bool {
	return strings.HasSuffix(frame, ")") && strings.Contains(frame, " (")
}

// Quality tells how much of a profile is missing. All fields count samples.
type Quality struct {
	Samples int64 `json:"samples"`
	// Unnamed samples have a frame without a name. UnnamedLeaf is the part of them in which
	// the innermost user frame has none.
	Unnamed     int64 `json:"unnamed"`
	UnnamedLeaf int64 `json:"unnamedLeaf"`
	Truncated   int64 `json:"truncated"`
	NoStack     int64 `json:"noStack"`
}

// Quality returns the quality of p.
func (p *Profile) Quality() (q Quality) {
	for _, s := range p.samples {
		frames := s.Frames()
		q.Samples += s.Count
		if slices.ContainsFunc(frames, isUnnamed) {
			q.Unnamed += s.Count
		}
		if isUnnamed(s.User[strings.LastIndexByte(s.User, ';')+1:]) {
			q.UnnamedLeaf += s.Count
		}
		if strings.Contains(s.User+s.Kernel, FrameTruncated) {
			q.Truncated += s.Count
		}
		if frames[0] == FrameNoStack {
			q.NoStack += s.Count
		}
	}
	return q
}

// String lists the counts other than the total.
func (q Quality) String() string {
	return fmt.Sprintf("%d with unnamed frames (%d in the running function), %d truncated, %d without a stack",
		q.Unnamed, q.UnnamedLeaf, q.Truncated, q.NoStack)
}

// A Function is the cost of one frame, in samples.
type Function struct {
	Name string `json:"name"`
	// Self counts the samples in which it is the innermost frame, and Total all that have it.
	Self  int64 `json:"self"`
	Total int64 `json:"total"`
	// Caller is its most frequent [Site.Caller].
	Caller string `json:"caller,omitempty"`
}

// NeedsSymbols reports whether f is in a stripped file, and no function of a runtime such as
// Python explains its cost.
func (f Function) NeedsSymbols() bool {
	return strings.Contains(f.Name, "+0x") && !strings.HasSuffix(f.Name, KernelSuffix) && !isInterpreted(f.Caller)
}

// Functions returns the frames that were seen running, by descending number of samples.
func (p *Profile) Functions() []Function {
	self, total, callers := make(map[string]int64), make(map[string]int64), make(map[string]map[string]int64)
	for _, s := range p.samples {
		frames := s.Frames()
		leaf := frames[len(frames)-1]
		if callers[leaf] == nil {
			callers[leaf] = make(map[string]int64)
		}
		self[leaf] += s.Count
		callers[leaf][escape(s.Caller)] += s.Count
		slices.Sort(frames)
		for _, frame := range slices.Compact(frames) { // recursion counts once
			total[frame] += s.Count
		}
	}
	var functions []Function
	for _, name := range rank(self) {
		functions = append(functions, Function{Name: name, Self: self[name], Total: total[name], Caller: rank(callers[name])[0]})
	}
	return functions
}

// rank returns the keys by descending count.
func rank(counts map[string]int64) []string {
	return slices.SortedFunc(maps.Keys(counts), func(a, b string) int {
		return cmp.Or(cmp.Compare(counts[b], counts[a]), cmp.Compare(a, b))
	})
}
