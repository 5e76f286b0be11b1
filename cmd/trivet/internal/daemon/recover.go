//go:build linux

package daemon

import (
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cluster/backup"
	"trivet/cluster/consensus/replica"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
)

// offlineTimeout is the default timeout of a recovery.
const offlineTimeout = 5 * time.Minute

// recoveredView is the output of "admin server recover".
type recoveredView struct {
	DataDir string       `json:"dataDir"`
	Backup  string       `json:"backup"`
	Servers []memberView `json:"servers"`
}

type memberView struct {
	ID      string `json:"id"`
	Address string `json:"address"`
}

func newRecoverCmd(a *cli.App) *cobra.Command {
	var dir string
	var force bool
	cmd := &cobra.Command{
		Use:   "recover ID=ADDRESS... --dir DIR",
		Short: "Recover from a permanent loss of quorum (offline)",
		Long: `Makes the listed servers the only members in a stopped server's data directory,
after making a backup. Run it with the same list on every surviving server, then
start them. Each ID is in the server's file server-id. A sole survivor can use
"self" as its ID.

This is a last resort: writes stored only on the lost servers are lost, and
uncommitted log entries become committed. Without --force, the command shows
where the log ends, so that you can choose the most recent survivor.`,
		Example: `  trivet admin server recover self=192.0.2.1:7400 --dir /var/lib/trivet-server/data`,
		Args:    cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, servers []string) error {
			v := recoveredView{DataDir: dir}
			var members []replica.Member
			for _, s := range servers {
				id, address, ok := strings.Cut(s, "=")
				if !ok || id == "" || address == "" {
					return render.Usagef("%q is not ID=ADDRESS", s)
				}
				if id == "self" && len(servers) > 1 {
					// Every survivor must write the same members, and "self" would differ between them.
					return render.Usagef("self=ADDRESS must be the only member").WithHint("use the ID in each server's server-id file")
				}
				members = append(members, replica.Member{ID: id, Address: address, Voter: true})
				v.Servers = append(v.Servers, memberView{id, address})
			}
			const hint = "nothing was changed; stop the server and check that --dir matches its dataDir"
			if !force {
				last, err := replica.LastEntry(dir)
				if err != nil {
					return errs.Errorf(codes.FailedPrecondition, "%w", err).WithHint(hint)
				}
				return render.Usagef("recovery can lose acknowledged writes; this server's log ends in term %d at entry %d", last.Term, last.Index).
					WithHint("pass --force to confirm that a majority of the servers is permanently lost")
			}
			ctx, cancel := a.LocalTimeout(cmd.Context(), offlineTimeout)
			defer cancel()
			var err error
			v.Backup, err = backup.Recover(ctx, dir, members, a.Now())
			if err != nil {
				return errs.Errorf(codes.FailedPrecondition, "%w", err).WithHint(hint)
			}
			return a.Printer().Resultf(v, "recovered %s with %d servers; backup saved in %s", v.DataDir, len(v.Servers), v.Backup)
		},
	}
	f := cmd.Flags()
	f.StringVar(&dir, "dir", "", "Data `directory` of a stopped server")
	f.BoolVar(&force, "force", false, "Confirm that acknowledged writes may be lost")
	_ = cmd.MarkFlagRequired("dir")
	return cmd
}
