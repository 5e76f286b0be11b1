//go:build linux

package engine

import (
	"cmp"
	"context"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	commandv1 "trivet/proto/trivet/command/v1"
)

// firstVersion is the command version that every build supports.
const firstVersion = 1

// ReasonUpgradeInProgress means that some server does not support an operation yet.
const ReasonUpgradeInProgress = "UPGRADE_IN_PROGRESS"

// Version returns the highest command version that all servers can apply. A member
// without a row counts with its reported version, or the first version if it has
// reported none.
func (e *Engine) Version() uint32 {
	version, _ := e.commonVersion(fsm.CommandVersion)
	return version
}

// commonVersion returns the highest version up to local that all servers can apply, and the server that limits it.
func (e *Engine) commonVersion(local uint32) (version uint32, server string) {
	root := e.Root()
	version, server = local, "(local)"
	lower := func(v uint32, name string) {
		if v = max(v, firstVersion); v < version {
			version, server = v, name
		}
	}
	var members map[string]uint32
	if e.cfg.Members != nil {
		members = e.cfg.Members()
	}
	for row := range root.Servers {
		// Rows of removed servers linger until they are swept.
		if _, ok := members[row.GetId()]; ok || e.cfg.Members == nil {
			lower(row.GetCommandVersion(), row.GetName())
		}
	}
	if e.cfg.Members == nil {
		return version, server
	}
	// Until it has caught up, this server may be missing rows with lower versions.
	if root.Len(fsm.TableServers) > 0 && !e.caughtUpAt(root) {
		lower(firstVersion, "(local, catching up)")
	}
	if len(members) == 0 {
		lower(firstVersion, "(local, starting)")
	}
	for id, reported := range members {
		// After a step back, a row may promise more than its server reports.
		if row, ok := root.Server(id); !ok || reported != 0 {
			lower(reported, cmp.Or(row.GetName(), id))
		}
	}
	return version, server
}

// capVersions lowers forwarded commands to the common version and rejects unknown
// operations, which would halt every server of this build if they reached the log.
func (e *Engine) capVersions(cmds []*commandv1.Command) error {
	version := e.Version()
	for _, c := range cmds {
		_, known := fsm.MinVersion(c)
		unknownOp := !known && c.GetOp() != nil
		if unknownOp || c.GetVersion() > version {
			if err := e.stampVersion(c); err != nil {
				return err
			}
		}
	}
	return nil
}

// announceTimeout bounds the wait for the servers of a new cluster to announce
// their versions, which normally takes under a second.
const (
	announceTimeout      = 5 * time.Second
	announcePollInterval = 10 * time.Millisecond
)

// awaitVersions waits for all servers to announce their versions if cmds need more
// than the first.
func (e *Engine) awaitVersions(ctx context.Context, cmds ...*commandv1.Command) {
	need := uint32(0)
	for _, c := range cmds {
		v, _ := fsm.MinVersion(c)
		need = max(need, v)
	}
	e.awaitAnnouncements(ctx, need)
}

// RequireVersion returns an error unless all servers support a command version.
func (e *Engine) RequireVersion(ctx context.Context, need uint32) error {
	e.awaitAnnouncements(ctx, need)
	_, err := e.selectVersion(need, fsm.CommandVersion)
	return err
}

func (e *Engine) awaitAnnouncements(ctx context.Context, need uint32) {
	if need <= firstVersion || e.announced() {
		return
	}
	// On timeout, stampVersion reports the limiting server.
	ctx, cancel := context.WithTimeout(ctx, announceTimeout)
	defer cancel()
	for !e.announced() {
		if retry.Sleep(ctx, announcePollInterval) != nil {
			return
		}
	}
}

// announced reports whether every member has a row and this server's has the
// current boot ID.
func (e *Engine) announced() bool {
	if e.cfg.Members == nil {
		return true
	}
	root, members := e.Root(), e.cfg.Members()
	for id := range members {
		if _, ok := root.Server(id); !ok {
			return false
		}
	}
	row, _ := root.Server(e.cfg.Replica.ID())
	return len(members) > 0 && row.GetBootId() == e.cfg.BootID
}

// stampVersion sets cmd to the common version, or fails if cmd requires a higher
// one.
func (e *Engine) stampVersion(cmd *commandv1.Command) error {
	need, known := fsm.MinVersion(cmd)
	if !known && cmd.GetOp() != nil {
		need = fsm.CommandVersion + 1
	}
	version, err := e.selectVersion(need, fsm.CommandVersion)
	if err == nil {
		cmd.Version = version
	}
	return err
}

// selectVersion returns the common version, or an error if that is below need. local is this server's version.
func (e *Engine) selectVersion(need, local uint32) (uint32, error) {
	version, server := e.commonVersion(local)
	if need > version {
		return 0, errs.New(codes.FailedPrecondition, ReasonUpgradeInProgress,
			"operation requires command version %d, but server %s supports only version %d", need, server, version).
			WithHint("upgrade all servers first: trivet status shows their versions")
	}
	return version, nil
}
