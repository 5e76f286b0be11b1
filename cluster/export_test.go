//go:build linux

package cluster

import (
	"bytes"
	"context"
	"io"
	"time"

	"github.com/hashicorp/raft"

	"trivet/cluster/backup"
	"trivet/cluster/consensus/integrity"
	"trivet/cluster/consensus/membership"
	"trivet/cluster/consensus/replica"
	"trivet/cluster/serverhealth"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Escalate simulates a failure of the current term's actors.
func (s *Server) Escalate(err error) { s.leader.Escalate(s.replica.LeaderTerm(), err) }

// SetClockOffset records that another server's clock is ahead by offset.
func (s *Server) SetClockOffset(id string, offset time.Duration) { s.dir.Observe(id, 0, offset) }

// HasHeardFrom reports whether this server has processed an answer of the named server to a Hello.
func (s *Server) HasHeardFrom(name string) bool { return s.dir.RTTs()[name] > 0 }

// AnnounceCommandVersion makes this server's row say that it supports the version.
func (s *Server) AnnounceCommandVersion(ctx context.Context, version uint32) error {
	row := &commandv1.ServerRow{Id: s.ID(), Name: s.cfg.Name, Address: s.local.Address, BootId: s.local.BootID, CommandVersion: version}
	_, err := s.engine.Propose(ctx, s.local.Identity.String(), nil, &commandv1.Command{
		Op: &commandv1.Command_PutServer{PutServer: &commandv1.PutServer{Server: row}},
	})
	return err
}

// Corrupt modifies the local state without going through the log.
func (s *Server) Corrupt() error {
	return s.replica.SwapState(func(*fsm.Root) (io.ReadCloser, error) {
		var buf bytes.Buffer
		if _, err := s.machine.Snapshot().WriteTo(&buf); err != nil {
			return nil, err
		}
		scratch := fsm.New(fsm.Options{})
		if err := scratch.Restore(&buf); err != nil {
			return nil, err
		}
		scratch.Root().Meta().RestoreEpoch = 77
		_, err := scratch.Snapshot().WriteTo(&buf)
		return io.NopCloser(&buf), err
	})
}

func (s *Server) AdminAddress() string          { return s.ports.Admin.Addr().String() }
func (s *Server) Backup() *backup.Service       { return s.backup }
func (s *Server) BootID() string                { return s.local.BootID }
func (s *Server) Elections() uint64             { return s.watch.Elections() }
func (s *Server) Integrity() *integrity.Monitor { return s.integrity }
func (s *Server) HitBug() bool                  { return s.monitor.View().HitBug }
func (s *Server) Decide() serverhealth.Decision { return s.monitor.Decide() }
func (s *Server) Members() *membership.Admin    { return membership.NewAdmin(s.discovery, s.membership) }
func (s *Server) Replica() *replica.Replica     { return s.replica }
func (s *Server) Root() *fsm.Root               { return s.machine.Root() }
func (s *Server) State() *fsm.Snapshot          { return s.machine.Snapshot() }

func (s *Server) WatchFrom(root *fsm.Root) *fsm.Cursor { return s.machine.WatchFrom(root) }

func (s *Server) AcceptsDials(session string) bool { return len(s.view.DialServers(session)) > 0 }

// StoredVoters returns the addresses in the Raft configuration by voter ID.
func StoredVoters(s *Server) map[string]string {
	addresses := make(map[string]string)
	for _, x := range s.replica.Servers() {
		if x.Suffrage == raft.Voter {
			addresses[string(x.ID)] = string(x.Address)
		}
	}
	return addresses
}
