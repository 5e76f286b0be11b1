//go:build linux

// This file recovers from a hang in a loop that the server cannot work without. Go cannot end a
// goroutine, so the process exits, and its service manager starts another.

package cluster

import (
	"fmt"
	"os"
	"path/filepath"
	"time"

	"trivet/internal/actor"
	"trivet/internal/sys/fsutil"
)

// blockedFile, in the data directory, tells a process that its predecessor exited because of a hang.
const blockedFile = "last-blocked"

// A hang is the reason for which a server's previous process exited.
type hang struct {
	cause string
	at    time.Time
}

// loadHang returns the zero value if no hang is recorded.
func loadHang(dataDir string) hang {
	path := filepath.Join(dataDir, blockedFile)
	info, statErr := os.Stat(path)
	cause, readErr := os.ReadFile(path)
	if statErr != nil || readErr != nil {
		return hang{}
	}
	return hang{cause: string(cause), at: info.ModTime()}
}

func (h hang) isRecent() bool { return time.Since(h.at).Abs() < actor.NoticeTime }

// watchLoops puts the loops that carry all writes and keepalives under the watchdog.
func (s *Server) watchLoops() {
	s.leader.system.Watch("applies the log", s.replica.ApplyLoop())
	s.leader.system.Watch("proposes writes", s.replica.ProposeLoop())
	s.leader.system.Watch("forwards keepalives", s.engine.TouchLoop())
}

func (s *Server) isBlocked() bool { return len(s.leader.system.BlockedLoops()) > 0 }

// noteBlocked passes a blocked loop to Run. It does not block.
func (s *Server) noteBlocked(err error) {
	select {
	case s.blocked <- err:
	default:
	}
}

// prepareRestart reports whether the process should exit because of a blocked loop, and if so
// records the cause for its successor.
//
// A hang that outlasts a restart probably comes from the data, which all servers share. If they kept
// exiting, they would also take down their relays and doctor. So they stay up, but are not ready.
func (s *Server) prepareRestart(cause error) bool {
	if s.lastHang.isRecent() {
		s.log.Error("staying up, because a restart has not cured the hang; run `trivet doctor`", "err", cause)
		return false
	}
	if err := fsutil.WriteFile(filepath.Join(s.cfg.DataDir, blockedFile), []byte(cause.Error()), 0o600); err != nil {
		s.log.Error("staying up, because the hang cannot be recorded; run `trivet doctor`", "err", err)
		return false
	}
	return true
}

// describeHang returns the problem of a hang that has recently ended the previous process, if any.
func (s *Server) describeHang() []actor.Problem {
	if !s.lastHang.isRecent() {
		return nil
	}
	age := time.Since(s.lastHang.at).Round(time.Second)
	return []actor.Problem{{Message: fmt.Sprintf("%s ago, the server restarted because %s", age, s.lastHang.cause)}}
}
