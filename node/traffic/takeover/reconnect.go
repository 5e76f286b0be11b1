//go:build linux

package takeover

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	"trivet/internal/timing/retry"
	"trivet/node/traffic/sniff"
)

// goAwayFrame has the highest stream ID and NO_ERROR, so it refuses no stream, not even one that
// crosses it (RFC 9113, section 6.8). Its debug data tells it from the server's own.
const goAwayFrame = "\x00\x00\x0e\x07\x00\x00\x00\x00\x00" + "\x7f\xff\xff\xff\x00\x00\x00\x00" + "trivet"

const (
	reconnectRingBytes = 8 << 20
	// sweepInterval is how often a Reconnector looks for connections that have ended.
	sweepInterval = 5 * time.Second
	// maxSettleWait is how long a GOAWAY waits for the caller to settle. Under a steady load, the copy
	// that shows this comes after the server's next write.
	maxSettleWait = time.Second
	// minAttemptDelay and maxAttemptDelay bound the pause after the server has written first.
	minAttemptDelay, maxAttemptDelay = time.Millisecond, 250 * time.Millisecond
)

// A Reconnector asks the HTTP/2 callers among some connections of a port to reconnect. It reads only
// copies, and sends nothing on other connections. It is safe for concurrent use.
type Reconnector struct {
	port uint16
	// onAsked is called for each caller that was asked.
	onAsked func()
	added   chan struct{}

	mu         sync.Mutex
	candidates map[netip.AddrPort]*candidate // guarded by mu; by caller

	// The remaining fields belong to Run.
	capture *sniff.Capture
	stop    context.CancelCauseFunc
	// selected is the sorted list of caller ports that the capture has.
	selected []uint16
	swept    time.Time
	kernel   struct {
		Program  *ebpf.Program `ebpf:"trivet_goaway"`
		Socket   *ebpf.Map     `ebpf:"trivet_socket"`
		Boundary *ebpf.Map     `ebpf:"trivet_boundary"`
	}
}

// A candidate is a connection that may be HTTP/2.
type candidate struct {
	frameReader
	owner *Reconnector
	// dup is like [Server.Dup].
	dup      func() (int, error)
	attempts int
	retryAt  time.Time
	// firstBoundary is when the caller could first have been asked.
	firstBoundary time.Time
}

// NewReconnector returns a Reconnector without connections.
func NewReconnector(port uint16, onAsked func()) *Reconnector {
	return &Reconnector{port: port, onAsked: onAsked, added: make(chan struct{}, 1), candidates: map[netip.AddrPort]*candidate{}}
}

// Add adds the connection from a caller. dup is like [Server.Dup].
func (r *Reconnector) Add(caller netip.AddrPort, dup func() (int, error)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.candidates[caller] != nil {
		return
	}
	r.candidates[caller] = &candidate{owner: r, dup: dup}
	select {
	case r.added <- struct{}{}:
	default:
	}
}

var errNoCandidates = errors.New("no connection is left")

// Run serves the connections until ctx is done. open returns their network namespace.
func (r *Reconnector) Run(ctx context.Context, open func() (*netns.Handle, error)) error {
	defer func() { _, _, _ = r.kernel.Program.Close(), r.kernel.Socket.Close(), r.kernel.Boundary.Close() }()
	for {
		select {
		case <-r.added:
		case <-ctx.Done():
			return nil
		}
		if err := r.serve(ctx, open); ctx.Err() == nil && !errors.Is(err, errNoCandidates) {
			return err
		}
	}
}

// serve reads the packets of the candidates for as long as there are any.
func (r *Reconnector) serve(ctx context.Context, open func() (*netns.Handle, error)) error {
	ns, err := open()
	if err != nil {
		return err
	}
	r.capture, err = sniff.Open(ns, sniff.Config{Port: r.port, RingBytes: reconnectRingBytes})
	ns.Close()
	if err != nil {
		return err
	}
	defer r.capture.Close()
	ctx, r.stop = context.WithCancelCause(ctx)
	defer r.stop(nil)
	r.selected = nil
	r.Advance(sniff.Progress{})
	return errors.Join(r.capture.Run(ctx, r), context.Cause(ctx))
}

// Accept implements [sniff.Handler].
func (r *Reconnector) Accept(conn sniff.Conn) sniff.Stream {
	if !conn.Joined {
		return nil
	}
	// The capture asks once, and may do so before the connection is added.
	return &stream{owner: r, caller: conn.Caller}
}

// Advance implements [sniff.Handler].
func (r *Reconnector) Advance(sniff.Progress) {
	r.mu.Lock()
	candidates := maps.Clone(r.candidates)
	r.mu.Unlock()
	sweeps := time.Since(r.swept) > sweepInterval
	if sweeps {
		r.swept = time.Now()
	}
	var ports []uint16
	for caller, c := range candidates {
		c.tryGoAway()
		if c.hopeless || (sweeps && !IsEstablished(c.dup)) {
			r.remove(caller)
		} else {
			ports = append(ports, caller.Port())
		}
	}
	slices.Sort(ports)
	if len(ports) == 0 {
		r.stop(errNoCandidates)
	} else if !slices.Equal(ports, r.selected) && r.capture.SelectCallers(ports) == nil {
		r.selected = ports
	}
}

func (r *Reconnector) remove(caller netip.AddrPort) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.candidates, caller)
}

// A stream is the [sniff.Stream] that feeds the candidate of a caller, once there is one.
type stream struct {
	owner     *Reconnector
	caller    netip.AddrPort
	candidate *candidate
}

func (s *stream) Data(segment sniff.Segment) {
	if s.candidate == nil {
		s.owner.mu.Lock()
		s.candidate = s.owner.candidates[s.caller]
		s.owner.mu.Unlock()
	}
	if c := s.candidate; c != nil {
		c.read(segment)
		c.tryGoAway()
	}
}

func (s *stream) Gap(d sniff.Direction, n int) {
	if s.candidate != nil {
		s.candidate.skip(d, n)
	}
}

func (s *stream) End(sniff.Direction, bool, time.Time) {
	if s.candidate != nil {
		s.candidate.hopeless = true
	}
}

func (s *stream) Close() {
	if c := s.candidate; c != nil {
		c.frameReader = frameReader{hopeless: c.hopeless}
	}
}

func (c *candidate) tryGoAway() {
	now := time.Now()
	if !c.isAtBoundary() || now.Before(c.retryAt) {
		return
	}
	c.firstBoundary = cmp.Or(c.firstBoundary, now)
	if !c.isSettled(now) && now.Sub(c.firstBoundary) < maxSettleWait {
		return
	}
	switch err := c.owner.writeGoAway(c.dup, c.next); {
	case errors.Is(err, ErrBusy):
		c.attempts++
		c.retryAt = time.Now().Add(retry.Delay(minAttemptDelay, maxAttemptDelay, c.attempts/8))
		return
	case err == nil:
		c.owner.onAsked()
	}
	c.hopeless = true
}

// writeGoAway writes the frame in the server's name if it would begin at the sequence number seq.
// Otherwise it returns ErrBusy.
func (r *Reconnector) writeGoAway(dup func() (int, error), seq uint32) error {
	if err := r.loadProgram(); err != nil {
		r.stop(err)
		return err
	}
	fd, err := dup()
	if err != nil {
		return err
	}
	defer Socket(fd).Close()
	k := r.kernel
	if err := k.Boundary.Put(uint32(0), seq); err != nil {
		return err
	}
	if err := k.Socket.Put(uint32(0), uint64(fd)); err != nil {
		return err // another program judges this socket's writes
	}
	defer func() { _ = k.Socket.Delete(uint32(0)) }() // a socket that has closed is gone already
	err = unix.Send(fd, []byte(goAwayFrame), unix.MSG_DONTWAIT|unix.MSG_NOSIGNAL)
	if errors.Is(err, unix.EACCES) || errors.Is(err, unix.EAGAIN) {
		return ErrBusy
	}
	return os.NewSyscallError("send", err)
}

func (r *Reconnector) loadProgram() error {
	k := &r.kernel
	if k.Program != nil {
		return nil
	}
	if err := load(filterObject, k); err != nil {
		return err
	}
	// The map holds the program, so nothing outlasts its descriptor.
	err := link.RawAttachProgram(link.RawAttachProgramOptions{Target: k.Socket.FD(), Program: k.Program, Attach: ebpf.AttachSkMsgVerdict})
	if err != nil {
		_ = k.Program.Close()
		k.Program = nil
		return fmt.Errorf("attach program to socket map: %w", err)
	}
	return nil
}
