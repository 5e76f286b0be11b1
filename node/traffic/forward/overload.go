//go:build linux

package forward

import (
	"errors"
	"fmt"
	"net"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/limit"
	"trivet/internal/sys/sockutil"
	"trivet/node/nodehealth"
	"trivet/node/traffic/httproute"
)

const (
	// overloadHold is how long a pod stays overloaded after it was last at a limit of its own.
	overloadHold = 5 * time.Second
	// A pod may lose panicBurst connections to panics, and then one per panicInterval. More suggest
	// a bug that every caller meets.
	panicBurst, panicInterval = 4, time.Minute
	// maxUnsent bounds the data that a socket queues beyond the data in flight, in bytes. A smaller send
	// buffer would also limit the throughput of long paths.
	maxUnsent = 256 << 10
)

const bypassNote = ", so new connections go to the application until that ends"

// The warnings about the limits of one pod.
var (
	noSourcePort = Warning{"a pod has no free source port" + bypassNote, "look for a flood of the pod, or add replicas"}
	tooManyFlows = Warning{"a pod has too much UDP traffic" + bypassNote, "look for a flood of the pod, or add replicas"}
)

var shortOfCPU = Warning{
	Message: "a node is too short of CPU to carry the other callers" + bypassNote,
	Hint:    "ask an operator to raise the CPU that trivet's node requests",
}

// KeepsPanicking is the warning for a pod whose connections keep hitting a bug.
var KeepsPanicking = Warning{
	Message: "connections keep failing with an internal error of trivet" + bypassNote,
	Hint:    "ask an operator to run `trivet doctor`",
}

// A podOverload says why and until when a pod is at a limit of its own.
type podOverload struct {
	warning Warning
	until   time.Time
}

// checkRoom is [limit.Monitor.Check], and logs when a shortage begins and ends.
func (f *Forwarder) checkRoom() error {
	err := f.cfg.Monitor.Check()
	short := err != nil
	changed := f.short.CompareAndSwap(!short, short)
	switch {
	case changed && short:
		f.cfg.Logger.Warn("node is overloaded; new connections go to the application", "err", err)
	case changed:
		f.cfg.Logger.Info("node is no longer overloaded")
	}
	return err
}

// noteBystander records that traffic which matches no intercept has passed through the process.
func (f *Forwarder) noteBystander() {
	if !f.carriesBystanders.Load() { // a write for each request would make the CPUs contend
		f.carriesBystanders.Store(true)
	}
}

// isShedding is the function for [httproute.Options.Shed].
func isShedding() bool { return nodehealth.Latest().Shed }

// memoryLevel is the function for [httproute.Options.Memory].
func (f *Forwarder) memoryLevel() httproute.MemoryLevel {
	switch {
	case !errors.Is(f.checkRoom(), limit.ErrMemory):
		return httproute.MemoryAmple
	case f.cfg.Monitor.Usage().Memory < limit.ExhaustedMark:
		return httproute.MemoryLow
	}
	return httproute.MemoryExhausted
}

// CheckOverload reports whether the pod's ports should be bypassed, because the node or the pod is
// near a limit. If so, it returns the warning for the owners of its intercepts.
func (p *Pod) CheckOverload() (_ Warning, overloaded bool) {
	if err := p.forwarder.checkRoom(); err != nil {
		hint := "look for a flood, or ask an operator to raise the node's memory limit"
		if errors.Is(err, limit.ErrDescriptors) {
			hint = "look for a flood, or ask an operator to raise the node's limit of open files"
		}
		return Warning{fmt.Sprint("a node is ", err, bypassNote), hint}, true
	}
	if nodehealth.Latest().Shed {
		return shortOfCPU, true
	}
	if o := p.overload.Load(); o != nil && time.Now().Before(o.until) {
		return o.warning, true
	}
	return Warning{}, false
}

// OverloadSeen returns a channel that receives a value when new traffic finds the pod overloaded.
// Other beginnings, and the end, must be polled with CheckOverload.
func (p *Pod) OverloadSeen() <-chan struct{} { return p.overloadSeen }

func (p *Pod) signalOverload() {
	select {
	case p.overloadSeen <- struct{}{}:
	default: // already pending
	}
}

// markOverloaded makes the pod count as overloaded for overloadHold.
func (p *Pod) markOverloaded(w Warning) {
	p.overload.Store(&podOverload{w, time.Now().Add(overloadHold)})
	p.signalOverload()
}

// recordPanic leaves the pod to its application for a while if its connections keep panicking.
func (p *Pod) recordPanic() {
	if !p.panicBudget.Allow() {
		p.markOverloaded(KeepsPanicking)
	}
}

// limitUnsent keeps a peer that does not read from filling megabytes of the kernel's memory.
// It does nothing unless conn is an open TCP socket.
func limitUnsent(conn net.Conn) {
	_ = sockutil.WithFD(conn, func(fd int) error { return unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, maxUnsent) })
}
