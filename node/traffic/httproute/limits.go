package httproute

import (
	"io"
	"sync"
	"sync/atomic"
	"time"
)

// HeadTimeout is how long the router waits for the rest of an HTTP/1 head. It then lets the default
// destination see the caller, so that the destination's own timeouts apply.
const HeadTimeout = 2 * time.Second

// A MemoryLevel says how much memory the process has left.
type MemoryLevel int

const (
	// MemoryAmple restricts nothing.
	MemoryAmple MemoryLevel = iota
	// MemoryLow lets go of an HTTP/2 caller that opens a stream, as [Options.Shed] does.
	MemoryLow
	// MemoryExhausted also refuses diverted HTTP/2 streams. The application's streams take no memory.
	MemoryExhausted
)

func (s *serveState) memoryLevel() MemoryLevel {
	if s.opts.Memory == nil {
		return MemoryAmple
	}
	return s.opts.Memory()
}

// isShed reports whether the caller would be better off with a new connection.
func (s *serveState) isShed() bool { return s.opts.Shed != nil && s.opts.Shed() }

// A callerInput reads from the caller.
type callerInput struct {
	io.Reader
	// beforeRead may be nil. Its error fails the read. It belongs to the reading goroutine.
	beforeRead func() error
	// arrived is cleared between HTTP/1 requests.
	arrived inputFlag
}

// An inputFlag is set when data is read from a socket.
type inputFlag struct {
	atomic.Bool
	// mu is held from a system call until the flag is set, so that a holder finds data either
	// in the kernel or in the flag.
	mu sync.Mutex
}

func (in *callerInput) Read(p []byte) (int, error) {
	if in.beforeRead != nil {
		if err := in.beforeRead(); err != nil {
			return 0, err
		}
	}
	return in.Reader.Read(p)
}
