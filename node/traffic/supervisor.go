//go:build linux

package traffic

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/sys/sockutil"
	"trivet/node/ipc"
	"trivet/node/traffic/steal/sklookup"
)

// ipcTimeout bounds a request to the supervisor.
const ipcTimeout = 3 * time.Second

// supervisorLink adapts the IPC connection for heartbeats and handovers.
type supervisorLink struct {
	client *ipc.Client
	// beatMap is nil without sk_lookup. Only the active process writes it. The kernel steals while the
	// heartbeat is fresh, so a heartbeat from a standby process would hide a hang of the active one.
	beatMap *sklookup.Beat
	active  atomic.Bool
	// These are the channels of Handover.
	activated, retire, withdraw, reregister chan struct{}
}

func newSupervisorLink(client *ipc.Client, w ipc.Welcome) *supervisorLink {
	s := &supervisorLink{client: client, retire: make(chan struct{}), withdraw: make(chan struct{}), reregister: make(chan struct{}, 1)}
	s.active.Store(!w.Successor)
	if w.Successor {
		s.activated = make(chan struct{})
	}
	return s
}

// handleEvents installs the callbacks for the supervisor's events.
func (s *supervisorLink) handleEvents() {
	s.client.On = ipc.Events{
		Activate: sync.OnceFunc(func() {
			s.active.Store(true)
			if s.activated != nil {
				close(s.activated)
			}
		}),
		Retire:   sync.OnceFunc(func() { close(s.retire) }),
		Withdraw: sync.OnceFunc(func() { close(s.withdraw) }),
		Reregister: func() {
			select {
			case s.reregister <- struct{}{}:
			default: // already pending
			}
		},
	}
}

// sendHeartbeat writes the shared map while active, and otherwise sends a message.
func (s *supervisorLink) sendHeartbeat() error {
	if s.beatMap != nil && s.active.Load() {
		return s.beatMap.Write()
	}
	return s.client.Heartbeat()
}

// handover returns a Handover that is driven by the supervisor.
func (s *supervisorLink) handover(drainTimeout time.Duration, logger *slog.Logger) Handover {
	logError := func(err error) {
		if err != nil {
			logger.Error("failed to report handover state to supervisor", "err", err)
		}
	}
	return Handover{
		Activated: s.activated, Ready: func() { logError(s.client.Ready()) }, Retire: s.retire, DrainTimeout: drainTimeout,
		Withdraw: s.withdraw, Reregister: s.reregister,
		Retired: func() {
			logError(s.client.Retired())
			s.active.Store(false)
		},
	}
}

// directListener returns the listener for direct client connections, or nil. A
// failure is not fatal, because clients can use a relay.
func (s *supervisorLink) directListener(ctx context.Context, cfg *ProcessConfig) *directPort {
	ctx, cancel := context.WithTimeout(ctx, ipcTimeout)
	defer cancel()
	d, err := s.openDirect(ctx, cfg)
	if err != nil {
		cfg.Logger.Warn("direct connections unavailable, clients will use relays; change or clear the listen setting", "err", err)
	}
	return d
}

func (s *supervisorLink) openDirect(ctx context.Context, cfg *ProcessConfig) (*directPort, error) {
	f, err := s.client.Listen(ctx)
	if f == nil || err != nil {
		return nil, err
	}
	ln, err := sockutil.AdoptListener(f)
	if err != nil {
		return nil, fmt.Errorf("adopt client listener: %w", err)
	}
	return newDirectPort(ctx, ln, cfg.Advertise, cfg.Servers[0])
}
