package limit

import (
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
)

const (
	// A process is overloaded from highMark of either limit until it is below lowMark of both.
	// The remaining capacity is for the work that it has accepted, and for garbage.
	highMark, lowMark = 0.8, 0.7
	// ExhaustedMark is the usage from which even work that has already arrived must wait. It is halfway
	// between highMark and the limit.
	ExhaustedMark = 0.9
	// sampleInterval is the longest that a Monitor reuses a sample.
	sampleInterval = 50 * time.Millisecond
	// collectInterval is the pause after a garbage collection that a Monitor has started.
	collectInterval = time.Second
)

// The errors of [Monitor.Check].
var (
	ErrMemory      = errors.New("nearly out of memory")
	ErrDescriptors = errors.New("nearly out of file descriptors")
)

// Usage is the resource use of a process, as fractions of its limits.
type Usage struct {
	// Memory counts the Go runtime's memory and the kernel's socket buffers against the limit of
	// [debug.SetMemoryLimit].
	Memory float64
	// Descriptors counts the open files against RLIMIT_NOFILE.
	Descriptors float64
}

// A Monitor says whether a process has room for new work. It measures only when it is asked, so
// it costs an idle process nothing. It is safe for concurrent use, and a nil Monitor always has room.
type Monitor struct {
	measure func() Usage

	mu       sync.Mutex
	sampled  time.Time // guarded by mu
	usage    Usage     // guarded by mu
	shortage error     // guarded by mu
}

// NewMonitor returns a Monitor of the usage that measure reports. Outside tests, measure is [Measure].
func NewMonitor(measure func() Usage) *Monitor { return &Monitor{measure: measure} }

// Check returns [ErrMemory] or [ErrDescriptors] while the process should take no new work. It is
// cheap enough to call for each connection.
func (m *Monitor) Check() error {
	_, err := m.sample()
	return err
}

// Usage returns the sample on which Check would decide.
func (m *Monitor) Usage() Usage {
	usage, _ := m.sample()
	return usage
}

// IsExhausted reports whether another connection could cost the process its life.
func (m *Monitor) IsExhausted() bool {
	usage := m.Usage()
	return max(usage.Memory, usage.Descriptors) >= ExhaustedMark
}

// NoteDescriptor discards the sample if fd, which the kernel has just given out, is near the limit. A burst
// can otherwise take all descriptors between two samples, and leave none with which to serve it.
func (m *Monitor) NoteDescriptor(fd int) {
	var limit syscall.Rlimit
	if m == nil || syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) != nil || float64(fd) < highMark*float64(limit.Cur) {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.sampled = time.Time{}
}

func (m *Monitor) sample() (Usage, error) {
	if m == nil {
		return Usage{}, nil
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if time.Since(m.sampled) < sampleInterval {
		return m.usage, m.shortage
	}
	m.usage = m.measure()
	m.sampled = time.Now()
	switch {
	case m.usage.Memory >= highMark:
		m.shortage = ErrMemory
	case m.usage.Descriptors >= highMark:
		m.shortage = ErrDescriptors
	case max(m.usage.Memory, m.usage.Descriptors) < lowMark:
		m.shortage = nil
	}
	return m.usage, m.shortage
}

// Measure returns the usage of this process.
func Measure() Usage {
	return Usage{Memory: measureMemory(), Descriptors: measureDescriptors()}
}

// collecting is set from the start of a collection until collectInterval after its end.
var collecting atomic.Bool

func measureMemory() float64 {
	samples := []metrics.Sample{
		{Name: "/memory/classes/total:bytes"},
		{Name: "/memory/classes/heap/released:bytes"},
		{Name: "/memory/classes/heap/free:bytes"},
		{Name: "/memory/classes/heap/unused:bytes"},
		{Name: "/memory/classes/heap/objects:bytes"},
		{Name: "/gc/heap/live:bytes"},
	}
	metrics.Read(samples)
	bytes := func(i int) float64 { return float64(samples[i].Value.Uint64()) }
	total, available, objects, live := bytes(0), bytes(1)+bytes(2)+bytes(3), bytes(4), bytes(5)
	others, limit := total-available-objects+socketMemory(), float64(debug.SetMemoryLimit(-1))

	// Only a collection tells garbage from live objects. The next regular one could come too
	// late, or minutes after the load has gone.
	if others+objects >= lowMark*limit && collecting.CompareAndSwap(false, true) {
		go func() {
			runtime.GC()
			time.AfterFunc(collectInterval, func() { collecting.Store(false) })
		}()
	}
	return (others + live) / limit
}

// socketMemory returns the bytes of socket buffers in this process's cgroup. Only version 2
// charges them to a memory limit, so it returns 0 under version 1.
func socketMemory() float64 {
	cgroups, _ := os.ReadFile("/proc/self/cgroup")
	dir, ok := findLine(string(cgroups), "0::")
	if !ok {
		return 0
	}
	stat, _ := os.ReadFile(filepath.Join("/sys/fs/cgroup", dir, "memory.stat"))
	value, _ := findLine(string(stat), "sock ")
	n, _ := strconv.ParseFloat(value, 64)
	return n
}

// findLine returns the rest of the first line of text that starts with prefix.
func findLine(text, prefix string) (string, bool) {
	for line := range strings.SplitSeq(text, "\n") {
		if rest, ok := strings.CutPrefix(line, prefix); ok {
			return rest, true
		}
	}
	return "", false
}

func measureDescriptors() float64 {
	var limit syscall.Rlimit
	self, err := procfs.Self()
	if err != nil || syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) != nil {
		return 0
	}
	open, err := self.FileDescriptorsLen()
	if errors.Is(err, syscall.EMFILE) {
		return 1 // before Linux 6.2, counting needs a descriptor
	}
	return float64(open) / float64(limit.Cur)
}
