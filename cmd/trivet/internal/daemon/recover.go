//go:build linux

package daemon

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cluster/backup"
	"trivet/cluster/consensus/replica"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/output/render"
)

// offlineTimeout is the default timeout of a recovery.
const offlineTimeout = 5 * time.Minute

const unchangedHint = "nothing was changed; stop the server and check that --dir matches its dataDir"

// recoveredView is the output of "admin server recover".
type recoveredView struct {
	DataDir string       `json:"dataDir"`
	Backup  string       `json:"backup"`
	Servers []memberView `json:"servers,omitempty"`
	Skipped []uint64     `json:"skippedEntries,omitempty"`
}

type memberView struct {
	ID      string `json:"id"`
	Address string `json:"address"`
}

type recoverOptions struct {
	dir   string
	force bool
	// skip has the indexes of the log entries to leave out.
	skip []uint
}

func newRecoverCmd(a *cli.App) *cobra.Command {
	var o recoverOptions
	cmd := &cobra.Command{
		Use:   "recover [ID=ADDRESS...] --dir DIR",
		Short: "Recover from a lost quorum or a failing log entry (offline)",
		Long: `The command backs up the data directory of a stopped server, and then makes the
listed servers the only members of the cluster. Run the command with the same
list on every surviving server, and then start them. A server's ID is in its
server-id file. If only one server survives, you can use "self" as its ID.

This is a last resort. Writes that only the lost servers stored are lost, and
uncommitted log entries become committed. Without --force, the command only
shows where the server's log ends, so that you can choose the survivor with the
most recent log.

If "trivet doctor" reports a log entry that no server can apply, stop all
servers. Then run this command on each of them with --skip-entries and without a
list of servers. The membership does not change.`,
		Example: `  trivet admin server recover self=192.0.2.1:7400 --dir /var/lib/trivet-server/data
  trivet admin server recover --skip-entries 57 --dir /var/lib/trivet-server/data`,
		Args: cobra.ArbitraryArgs,
		RunE: func(cmd *cobra.Command, servers []string) error { return o.run(cmd.Context(), a, servers) },
	}
	f := cmd.Flags()
	f.StringVar(&o.dir, "dir", "", "Data `directory` of a stopped server")
	f.UintSliceVar(&o.skip, "skip-entries", nil, "Skip the log entries with these `numbers`; use it if no server can apply them")
	f.BoolVar(&o.force, "force", false, "Confirm that acknowledged writes may be lost")
	_ = cmd.MarkFlagRequired("dir")
	return cmd
}

func (o *recoverOptions) run(ctx context.Context, a *cli.App, servers []string) error {
	if len(servers)+len(o.skip) == 0 {
		return render.Usagef("name the surviving servers as ID=ADDRESS, or pass --skip-entries")
	}
	members, err := parseMembers(servers)
	if err != nil {
		return err
	}
	if !o.force {
		return o.askForForce(members)
	}
	v := recoveredView{DataDir: o.dir, Skipped: render.Map(o.skip, func(index uint) uint64 { return uint64(index) })}
	for _, m := range members {
		v.Servers = append(v.Servers, memberView{ID: m.ID, Address: m.Address})
	}
	ctx, cancel := a.LocalTimeout(ctx, offlineTimeout)
	defer cancel()
	v.Backup, err = backup.Recover(ctx, o.dir, members, a.Now(), v.Skipped...)
	if errors.Is(err, replica.ErrNothingToSkip) {
		v.Skipped = nil
		return a.Printer().Resultf(v, "%s needs no repair, because its log ends before the entries %v; backup saved in %s",
			v.DataDir, o.skip, v.Backup)
	}
	if err != nil {
		return errs.Errorf(codes.FailedPrecondition, "%w", err).WithHint("%s", cmp.Or(errs.From(err).Hint, unchangedHint))
	}
	if len(members) == 0 {
		return a.Printer().Resultf(v, "recovered %s without the log entries %v; backup saved in %s", v.DataDir, o.skip, v.Backup)
	}
	return a.Printer().Resultf(v, "recovered %s with %d servers; backup saved in %s", v.DataDir, len(v.Servers), v.Backup)
}

// parseMembers returns a voter for each ID=ADDRESS.
func parseMembers(servers []string) ([]replica.Member, error) {
	var members []replica.Member
	for _, s := range servers {
		id, address, ok := strings.Cut(s, "=")
		if !ok || id == "" || address == "" {
			return nil, render.Usagef("%q is not ID=ADDRESS", s)
		}
		if id == "self" && len(servers) > 1 {
			// Every survivor must write the same members, and "self" would differ between them.
			return nil, render.Usagef("self=ADDRESS must be the only member").WithHint("use the ID in each server's server-id file")
		}
		members = append(members, replica.Member{ID: id, Address: address, Voter: true})
	}
	return members, nil
}

// askForForce returns the error for a run without --force, which says where the server's log ends.
func (o *recoverOptions) askForForce(members []replica.Member) error {
	last, err := replica.LastEntry(o.dir)
	if err != nil {
		return errs.Errorf(codes.FailedPrecondition, "%w", err).WithHint(unchangedHint)
	}
	premise := "a majority of the servers is permanently lost"
	if len(members) == 0 {
		premise = "all servers are stopped, and that none could apply the entries"
	}
	return render.Usagef("recovery can lose acknowledged writes; this server's log ends in term %d at entry %d", last.Term, last.Index).
		WithHint("pass --force to confirm that %s", premise)
}
