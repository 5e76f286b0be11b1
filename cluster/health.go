//go:build linux

// This file connects the sensors of a server to package serverhealth, which decides what follows from them.

package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/serverhealth"
	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/runtime/progress"
	"trivet/internal/sys/fsutil"
)

// hangFile, in the data directory, tells a process that its predecessor exited because of a hang.
const hangFile = "last-hang"

// A hang is the reason for which a server's previous process exited.
type hang struct {
	cause string
	at    time.Time
}

// loadHang returns the zero value if no hang is recorded.
func loadHang(dataDir string) hang {
	path := filepath.Join(dataDir, hangFile)
	info, statErr := os.Stat(path)
	cause, readErr := os.ReadFile(path)
	if statErr != nil || readErr != nil {
		return hang{}
	}
	return hang{cause: string(cause), at: info.ModTime()}
}

// newMonitor returns a monitor whose functions may be called once wireServices has run.
func (s *Server) newMonitor() *serverhealth.Monitor {
	return &serverhealth.Monitor{
		Raft: s.replica, Sense: s.sense, Query: s.pool.QueryFacts, LastHang: s.lastHang.at, Logger: s.log,
		Revision: func() uint64 { return s.machine.Root().Revision() },
		Probes: [serverhealth.Outcomes]func(context.Context) error{
			serverhealth.Reads:      func(ctx context.Context) error { return s.engine.ProbeReads(ctx) },
			serverhealth.Commits:    s.replica.Probe,
			serverhealth.Writes:     func(ctx context.Context) error { return s.engine.ProbeWrites(ctx) },
			serverhealth.Keepalives: func(ctx context.Context) error { return s.engine.ProbeKeepalives(ctx) },
			serverhealth.Rechecks:   func(context.Context) error { return s.access.Probe() },
		},
		Disconnect: s.ports.DisconnectAll,
		Exit: func(reason string) {
			select {
			case s.hung <- errors.New(reason):
			default:
			}
		},
	}
}

func (s *Server) sense() serverhealth.View {
	disk := s.replica.DiskCondition()
	return serverhealth.View{
		Leads: s.replica.IsRaftLeader(), CaughtUp: s.engine.CaughtUp() && s.checkRecovered() == nil,
		Facts: serverhealth.Facts{
			Halted: s.replica.Halted() != nil, Diverged: s.integrity.Diverged(), Excluded: s.discovery.Err() != nil,
			Unreachable: !s.dir.IsReachable(), ClockSkew: serverhealth.MeasureSkew(s.dir), ActorsFailing: s.leader.IsFailing(),
			DiskFull: disk.Full, DiskFailed: disk.Err != nil, MeanWrite: disk.Mean, LastWrite: disk.Last, PendingWrite: disk.Pending,
		},
	}
}

// recordHang tells the next process why this one exits, and reports whether it has. Go cannot end a
// goroutine, so only the service manager's next process is rid of a hang.
func (s *Server) recordHang(cause error) bool {
	s.log.Error("the server is hung; this is a bug in trivet", "err", cause, "stacks", progress.AllStacks())
	// Without the record, the servers could restart for ever.
	if err := fsutil.WriteFile(filepath.Join(s.cfg.DataDir, hangFile), []byte(cause.Error()), 0o600); err != nil {
		s.log.Error("staying up, because the hang cannot be recorded; run `trivet doctor`", "err", err)
		return false
	}
	return true
}

// describeHang returns the problem of a hang that has recently ended the previous process, if any.
func (s *Server) describeHang() []health.Check {
	age := time.Since(s.lastHang.at)
	if age.Abs() >= actor.NoticeTime {
		return nil
	}
	message := fmt.Sprintf("%s ago, the server restarted because %s", age.Round(time.Second), s.lastHang.cause)
	return []health.Check{{Name: health.Supervision, Level: health.Warning, Message: message}}
}

// verifyClock returns an error if the clock is so far from the majority's that no certificate may be dated by it.
func (s *Server) verifyClock() error {
	if c := serverhealth.CheckClock(s.dir); c.Level == health.Critical {
		return errs.Errorf(codes.Unavailable, "this server's %s", c.Message).WithHint("%s", c.Hint)
	}
	return nil
}
