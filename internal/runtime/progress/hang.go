package progress

import (
	"runtime/pprof"
	"slices"
	"strings"
	"sync/atomic"
)

// maxStackBytes keeps the result of Stacks within one log record.
const maxStackBytes = 6 << 10

var onHang atomic.Pointer[func(cause, stack string)]

// OnHang sets the function that has this process replaced.
func OnHang(replace func(cause, stack string)) { onHang.Store(&replace) }

// ReportHang reports a hang that only a new process can end. It does nothing before [OnHang].
func ReportHang(cause, stack string) {
	if replace := onHang.Load(); replace != nil {
		(*replace)(cause, stack)
	}
}

// Stacks returns the stacks that contain one of names and do not wait for the network, the most
// frequent first. The result may be truncated.
func Stacks(names ...string) string {
	var profile, out strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&profile, 1) // a Builder does not fail
	for paragraph := range strings.SplitSeq(profile.String(), "\n\n") {
		_, frames, _ := strings.Cut(paragraph, "\n")
		has := func(name string) bool { return strings.Contains(frames, name) }
		if slices.ContainsFunc(names, has) && !has("runtime_pollWait") && !has("progress.Stacks") {
			out.WriteString(frames + "\n\n")
		}
	}
	return out.String()[:min(out.Len(), maxStackBytes)]
}
