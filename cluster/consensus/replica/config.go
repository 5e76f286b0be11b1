//go:build linux

package replica

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/hashicorp/raft"

	"trivet/fsm"
)

const (
	// baseTimeout is the election timeout at multiplier 1, and also the leader's lease. It is
	// thus the longest pause that costs no leadership. It equals etcd's default.
	baseTimeout = time.Second
	// commitTimeout, plus up to as much jitter, is how soon followers learn of a commit when no entry
	// follows. Their watches wait for it, but their writes, reads and intercepts do not. An idle leader
	// sends a request just as often, so a shorter time costs CPU. A transport that held those requests
	// back would save it, but would depend on details of the library's replication.
	commitTimeout = 35 * time.Millisecond
)

// Proposer limits.
const (
	queueCommands   = 4096
	queueBytes      = 4 << 20
	entryCommands   = 256
	entryBytes      = 256 << 10
	entriesInFlight = 2
	// maxCommandBytes bounds one command; larger things belong in blobs.
	maxCommandBytes = 512 << 10
)

// Config configures a Replica.
type Config struct {
	// BootID is the ID that this process writes to its server row.
	BootID string
	// DataDir holds the server id, the log and the snapshots. Created with mode
	// 0700.
	DataDir string
	// Advertise is the address that other servers dial, host:port.
	Advertise string
	// Multiplier scales all Raft timeouts, 1 to 10; 0 means 1.
	Multiplier int
	// Machine is the state machine to drive. The replica is its only writer.
	Machine *fsm.Machine
	// Stream carries Raft's connections. It must close one whose peer falls silent within a request.
	Stream raft.StreamLayer
	// QueryTerm is required for linearizable reads.
	QueryTerm QueryTerm
	// ProbeSuccessor returns an error if a voter does not respond, or is halted. It is required for transfers.
	ProbeSuccessor func(context.Context, Voter) error
	// Cluster, if set, is recorded in the data directory. Another cluster's directory
	// is rejected.
	Cluster string
	// Logger receives this package's and Raft's records.
	Logger *slog.Logger

	// SnapshotThreshold is the number of log entries after which a snapshot is
	// taken; 0 means 8192.
	SnapshotThreshold uint64
	// SnapshotInterval is how often the threshold is checked; 0 means 30 s.
	SnapshotInterval time.Duration
	// TrailingLogs is the number of entries kept behind a snapshot for slow
	// followers; 0 means 10240.
	TrailingLogs uint64
	// NoSync skips fsync and may lose acknowledged writes. It is for benchmarks only.
	NoSync bool
}

func (c Config) withDefaults() Config {
	c.Multiplier = cmp.Or(c.Multiplier, 1)
	c.SnapshotThreshold = cmp.Or(c.SnapshotThreshold, 8192)
	c.SnapshotInterval = cmp.Or(c.SnapshotInterval, 30*time.Second)
	c.TrailingLogs = cmp.Or(c.TrailingLogs, 10240)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return c
}

// Validate returns all errors in the configuration.
func (c Config) Validate() error {
	var errs []error
	if c.DataDir == "" {
		errs = append(errs, errors.New("data directory is not set"))
	}
	if c.Advertise == "" {
		errs = append(errs, errors.New("advertise address is not set"))
	}
	if c.Multiplier < 0 || c.Multiplier > 10 {
		errs = append(errs, fmt.Errorf("raft multiplier %d is not between 1 and 10", c.Multiplier))
	}
	if c.Machine == nil {
		errs = append(errs, errors.New("no state machine"))
	}
	if c.Stream == nil {
		errs = append(errs, errors.New("no stream layer"))
	}
	return errors.Join(errs...)
}

func (c Config) electionTimeout() time.Duration { return baseTimeout * time.Duration(c.Multiplier) }

func (c Config) raftConfig(id raft.ServerID, notify chan<- bool) *raft.Config {
	rc := raft.DefaultConfig()
	rc.LocalID = id
	rc.HeartbeatTimeout = c.electionTimeout()
	rc.ElectionTimeout = c.electionTimeout()
	rc.LeaderLeaseTimeout = c.electionTimeout()
	rc.CommitTimeout = commitTimeout
	rc.MaxAppendEntries = 64
	rc.ShutdownOnRemove = false
	rc.SnapshotThreshold = c.SnapshotThreshold
	rc.SnapshotInterval = c.SnapshotInterval
	rc.TrailingLogs = c.TrailingLogs
	rc.NotifyCh = notify
	rc.NoLegacyTelemetry = true
	rc.Logger = newHCLog(c.Logger.With("component", "raft"))
	return rc
}
