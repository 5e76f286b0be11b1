//go:build linux

package forward

import (
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/fairshare"
	"trivet/internal/fault"
	"trivet/node/traffic/heartbeat"
	"trivet/node/traffic/steal"
	nodev1 "trivet/proto/trivet/node/v1"
)

// What traffic costs before package httproute adds its own charges.
const (
	// connMemory is for the goroutines and the smallest buffers of a connection or a leg.
	connMemory = 32 << 10
	// flowMemory is for a UDP flow, which needs room for a whole datagram in each direction.
	flowMemory = 160 << 10
	// connWork is the CPU time for accepting a connection and dialing its destination.
	connWork = 200 * time.Microsecond
	// resetWork is for accepting a connection only to reset it, and datagramWork for
	// receiving a datagram, even one that is dropped.
	resetWork, datagramWork = 30 * time.Microsecond, 5 * time.Microsecond
	// What each rule of a port adds to a connection, which it may have to count or warn about,
	// and to a request, besides the steps of its filter.
	ruleConnWork, ruleRequestWork = time.Microsecond, 50 * time.Nanosecond
)

// legShare is the inverse of the share of the node's connections that one client's filters may
// use. An HTTP/1 caller that gives up looks like one that half-closes, so its connection stays
// open until the client responds. Without the limit, retries against a breakpoint would
// overload the pod for the filters of colleagues too.
const legShare = 16

const (
	// overloadHold is how long a pod stays overloaded after it was last at its limit.
	overloadHold = 5 * time.Second
	// An overload is reported as critical until it has been over for overloadGrace, and then as
	// a warning for overloadNotice.
	overloadGrace, overloadNotice = time.Second, time.Minute
)

// cost returns what s needs for as long as it is open.
func (s inbound) cost() fairshare.Cost {
	if s.protocol == steal.UDP {
		return fairshare.Cost{Bytes: flowMemory, Files: 1}
	}
	if rules := s.pod.Routes.rulesOf(s.port()); rules.plain != nil && !rules.probed && !rules.routesAll() {
		return fairshare.Cost{Bytes: connMemory, Files: 1} // a tunnel needs no second socket
	}
	return fairshare.Cost{Bytes: connMemory, Files: 2}
}

// admit pays for s, which has already arrived, and reports whether the pod could afford it.
// Beyond the pod's normal share, it also has further traffic sent around the node.
func (s *inbound) admit() bool {
	if s.account == nil {
		s.account = s.pod.account.Child()
	}
	cost := s.cost()
	if s.account.Take(cost, fairshare.Normal) {
		return true
	}
	s.pod.markOverloaded()
	return s.account.Take(cost, fairshare.Urgent)
}

// release returns all that s holds.
func (s inbound) release() {
	s.account.Close()
	if s.reserved {
		s.pod.reserve.Release(s.pod.uid)
	}
}

// payInLoop spends work that loop has done. The wait is not a stall, which would hold back the
// heartbeat of all pods.
func (p *Pod) payInLoop(loop *heartbeat.Loop, work time.Duration) {
	loop.Waiting()
	p.loopWork.Spend(work)
	loop.Alive()
}

// markOverloaded makes the pod count as overloaded for overloadHold.
func (p *Pod) markOverloaded() {
	if fault.Planted(fault.FailClosed) {
		return
	}
	until := time.Now().Add(overloadHold)
	if previous := p.overloadedUntil.Swap(&until); previous == nil || time.Now().After(*previous) {
		select {
		case p.overloadBegan <- struct{}{}:
		default: // already pending
		}
	}
}

// OverloadBegan returns a channel that receives a value when a connection overloads the pod.
// Other causes, and the end, must be polled with CheckOverload.
func (p *Pod) OverloadBegan() <-chan struct{} { return p.overloadBegan }

// CheckOverload reports whether the pod has used up its share of memory, descriptors or CPU
// time. Its ports should then be bypassed, because the rest is for the traffic that it has.
func (p *Pod) CheckOverload() bool {
	// A connection counts several times toward its own limit, so there must be room for a few.
	throttled := p.account.IsThrottled() || p.loopWork.IsThrottled()
	if throttled || !p.account.Fits(fairshare.Cost{Bytes: 2 * connMemory, Files: 4}, fairshare.Normal) {
		p.markOverloaded()
	}
	until := p.overloadedUntil.Load()
	overloaded := until != nil && time.Now().Before(*until)
	if overloaded {
		p.meter.recordOverload(p.name)
	}
	return overloaded
}

func (m *Meter) recordOverload(pod string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.overloads[pod] = time.Now()
}

// CheckOverloads describes the pods that are overloaded, or else those that recently were.
func (m *Meter) CheckOverloads() []*nodev1.HealthProblem {
	m.mu.Lock()
	defer m.mu.Unlock()
	var current, recent []string
	for pod, last := range m.overloads {
		switch age := time.Since(last); {
		case age < overloadGrace:
			current = append(current, pod)
		case age < overloadNotice:
			recent = append(recent, pod)
		default:
			delete(m.overloads, pod)
		}
	}
	pods, format := current, "traffic bypasses the intercepts of overloaded pods: %s"
	if len(current) == 0 {
		pods, format = recent, "in the last minute, traffic bypassed the intercepts of overloaded pods: %s"
	}
	if len(pods) == 0 {
		return nil
	}
	slices.Sort(pods)
	return []*nodev1.HealthProblem{{Check: "overload", Critical: len(current) > 0, Message: fmt.Sprintf(format, strings.Join(pods, ", "))}}
}

// limitUnread has the kernel end the connection once the caller has read nothing of a response
// for the stall timeout. The application's own timeout would be stuck behind that response.
func (c *connection) limitUnread() {
	sc, ok := c.socket.(syscall.Conn)
	if !ok {
		return
	}
	// Either call fails only if the connection is closed.
	if raw, err := sc.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) {
			_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(c.forwarder.cfg.StallTimeout.Milliseconds()))
		})
	}
}
