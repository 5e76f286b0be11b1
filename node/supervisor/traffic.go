//go:build linux

package supervisor

import (
	"context"
	"errors"
	"os"

	"trivet/node/ipc"
)

var errNotActive = errors.New("only the active traffic process may attach or detach pods")

// Ready returns nil if the traffic process is alive and connected to the manager.
func (s *Supervisor) Ready() error {
	switch c := s.traffic.activeChild(); {
	case c == nil:
		return errors.New("traffic process is not running")
	case !c.isAlive():
		return errors.New("traffic process has no heartbeat")
	case !c.snapshot().status.Connected:
		return errors.New("not connected to the manager")
	}
	return nil
}

// Warning returns a problem that does not affect readiness, or "".
func (s *Supervisor) Warning() string {
	if c := s.traffic.activeChild(); c != nil {
		return c.snapshot().status.Warning
	}
	return ""
}

// Signal sends sig to all traffic processes.
func (s *Supervisor) Signal(sig os.Signal) {
	for _, c := range s.traffic.allChildren() {
		_ = c.proc.Signal(sig) // it may have exited already
	}
}

// Attach returns the descriptors of a pod's attachment, creating it if necessary.
// The caller must close them.
func (s *Supervisor) Attach(ctx context.Context, r ipc.AttachRequest) (ipc.Attached, []*os.File, error) {
	a, files, err := s.pods.attach(ctx, r)
	if err != nil {
		s.cfg.Logger.Error("failed to attach to pod", "uid", r.UID, "netns", r.Net.String(), "err", err)
		return a, files, err
	}
	s.cfg.Logger.Debug("attached to pod", "uid", r.UID, "netns", r.Net.String(), "backend", a.Backend)
	return a, files, nil
}

// Detach closes a pod's attachment, if it has one.
func (s *Supervisor) Detach(uid string) error { return s.pods.detach(uid) }

// failOpen returns the pods to their applications after the traffic process has died.
// Health probes cannot wait for the restart.
func (s *Supervisor) failOpen() {
	if err := s.pods.disarm(); err != nil {
		s.cfg.Logger.Error("failed to disarm pods", "err", err)
	}
	if s.cfg.OnTrafficDown != nil {
		s.cfg.OnTrafficDown()
	}
}

// trafficChild gives a child access to the supervisor's descriptors.
type trafficChild struct{ *child }

var _ ipc.TrafficHandler = trafficChild{}

func (c trafficChild) Welcome() (ipc.Welcome, *os.File, error) {
	sup := c.slot.sup
	c.update(func(s *childState) { s.welcomed = true })
	successor := !c.isActive()
	if !successor {
		// The new process sends heartbeats before it knows the intercepts, so ports
		// left armed by a crash would be stolen with nowhere to go.
		if err := sup.pods.disarm(); err != nil {
			return ipc.Welcome{}, nil, err
		}
	}
	w := ipc.Welcome{
		BootID: sup.bootID, Backend: sup.backend.Name, Reason: sup.backend.Reason,
		AttachedPods: sup.pods.uids(), Settings: sup.cfg.Settings, Process: c.id, Successor: successor, Crashes: c.crashes,
	}
	if sup.pods.beat == nil {
		return w, nil, nil
	}
	f, err := sup.pods.beat.File()
	return w, f, err
}

func (c trafficChild) isActive() bool { return c.slot.activeChild() == c.child }

func (c trafficChild) Attach(ctx context.Context, r ipc.AttachRequest) (ipc.Attached, []*os.File, error) {
	if !c.isActive() {
		return ipc.Attached{}, nil, errNotActive
	}
	return c.slot.sup.Attach(ctx, r)
}

func (c trafficChild) Detach(uid string) error {
	if !c.isActive() {
		return errNotActive
	}
	return c.slot.sup.Detach(uid)
}

func (c trafficChild) Listen() (*os.File, error) { return c.slot.sup.direct.file() }

func (c trafficChild) Status(status ipc.Status) { c.update(func(s *childState) { s.status = status }) }

func (c trafficChild) Ready() { c.update(func(s *childState) { s.ready = true }) }

func (c trafficChild) Retired() {
	c.Heartbeat() // the shared map no longer covers this process
	c.update(func(s *childState) { s.retired = true })
}
