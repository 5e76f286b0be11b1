//go:build linux

package daemon

import (
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"

	"trivet/cluster/api/operatorapi"
	"trivet/cluster/backup"
	"trivet/cluster/consensus/replica"
	"trivet/cmd/trivet/internal/cli"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/render"
)

// offlineTimeout is the default timeout of the tools that replay a data directory.
const offlineTimeout = 5 * time.Minute

// recoveredView is the output of "operator recover".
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
	var servers []string
	var yes bool
	cmd := &cobra.Command{
		Use:   "recover --data-dir DIR --with ID=ADDRESS...",
		Short: "Recover from a permanent loss of quorum (offline)",
		Long: `Recover from a permanent loss of quorum (offline).

Rewrites the Raft membership in a stopped server's data directory, after making
a backup. Run it with the same --with flags on every surviving server, then
start them. A sole survivor can use "self" as its ID.

This is a last resort: writes stored only on the lost servers are lost, and
uncommitted log entries become committed.`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if dir == "" || len(servers) == 0 {
				return render.Usagef("--data-dir and --with are required").WithHint("for example: --with $(cat DIR/server-id)=192.0.2.1:7400")
			}
			if !yes {
				return render.Usagef("recovery can lose acknowledged writes").WithHint("pass --yes to confirm that a majority of the servers is permanently lost")
			}
			v := recoveredView{DataDir: dir}
			var members []replica.Member
			for _, s := range servers {
				id, address, ok := strings.Cut(s, "=")
				if !ok || id == "" || address == "" {
					return render.Usagef("--with %q is not ID=ADDRESS", s)
				}
				if id == "self" && len(servers) > 1 {
					// Every survivor must write the same members, and "self" would differ between them.
					return render.Usagef("--with self=ADDRESS must be the only member").WithHint("use the ID in each server's server-id file")
				}
				members = append(members, replica.Member{ID: id, Address: address, Voter: true})
				v.Servers = append(v.Servers, memberView{id, address})
			}
			ctx, cancel := a.LocalTimeout(cmd.Context(), offlineTimeout)
			defer cancel()
			var err error
			v.Backup, err = backup.Recover(ctx, dir, members, a.Now())
			if err != nil {
				return errs.Errorf(codes.FailedPrecondition, "%w", err).WithHint("nothing was changed; stop the server and check that --data-dir matches its dataDir")
			}
			return render.Object(a.Printer(), v, func(w io.Writer) error {
				_, err := fmt.Fprintf(w, "recovered %s with %d servers; backup saved in %s\n", v.DataDir, len(v.Servers), v.Backup)
				return err
			})
		},
	}
	f := cmd.Flags()
	f.StringVar(&dir, "data-dir", "", "Data `directory` of a stopped server")
	f.StringArrayVar(&servers, "with", nil, "Member of the recovered cluster, as `ID=ADDRESS` (repeatable)")
	f.BoolVar(&yes, "yes", false, "Confirm that acknowledged writes may be lost")
	return cmd
}

func newStateCmd(a *cli.App) *cobra.Command {
	var dir, at, table string
	cmd := &cobra.Command{
		Use:   "state --data-dir DIR [--at POINT]",
		Short: "Dump the state in a server's data directory (offline)",
		Long: `Dump the state in a server's data directory (offline).

Replays the snapshot and log of a stopped server and prints each row as a line
of JSON, with secrets redacted. The directory is not modified.

POINT is a revision (1234), a log index (index:1234) or a time
(2026-11-30T12:00:00Z). It must not precede the oldest snapshot.`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if dir == "" {
				return render.Usagef("--data-dir is required").WithHint("specify the data directory of a stopped server, or a copy of it")
			}
			if names := fsm.TableNames(); table != "" && !slices.Contains(names, table) {
				return render.Usagef("unknown --table %q", table).WithHint("use one of: %s", strings.Join(names, ", "))
			}
			point, err := parsePoint(at)
			if err != nil {
				return err
			}
			ctx, cancel := a.LocalTimeout(cmd.Context(), offlineTimeout)
			defer cancel()
			root, err := backup.ReadState(ctx, dir, point)
			if err != nil {
				return errs.Errorf(codes.FailedPrecondition, "%w", err).WithHint("stop the server, or use a copy of its data directory")
			}
			digest := root.Digest()
			a.Printer().Notef("revision %d, index %d of term %d, %s, digest %x", root.Revision(), root.Position().Index, root.Position().Term,
				time.Unix(0, root.Meta().GetTime()).UTC().Format(time.RFC3339Nano), digest)
			return printRows(a.Out, root, table)
		},
	}
	f := cmd.Flags()
	f.StringVar(&dir, "data-dir", "", "Data `directory` of a stopped server")
	f.StringVar(&at, "at", "", "Replay up to this `point` (default: the end of the log)")
	f.StringVar(&table, "table", "", "Print only this `table`")
	return cmd
}

func parsePoint(at string) (replica.At, error) {
	if at == "" {
		return replica.At{}, nil
	}
	if rest, ok := strings.CutPrefix(at, "index:"); ok {
		if n, err := strconv.ParseUint(rest, 10, 64); err == nil && n > 0 {
			return replica.At{Index: n}, nil
		}
	} else if n, err := strconv.ParseUint(at, 10, 64); err == nil && n > 0 {
		return replica.At{Revision: n}, nil
	} else if t, err := time.Parse(time.RFC3339, at); err == nil {
		return replica.At{Time: t}, nil
	}
	return replica.At{}, render.Usagef("invalid --at %q", at).WithHint("use a revision (1234), index:1234 or a time such as 2026-11-30T12:00:00Z")
}

// printRows prints the state as JSON lines, restricted to table if it is not empty.
func printRows(w io.Writer, root *fsm.Root, table string) error {
	for _, e := range fsm.Diff(nil, root) {
		if e.Op != fsm.Put || e.Table == fsm.TableMeta {
			continue
		}
		name := e.Table.String()
		if table != "" && name != table {
			continue
		}
		row, err := protojson.Marshal(operatorapi.Redacted(e.New))
		if err != nil {
			return fmt.Errorf("print %s %s: %w", name, e.Key, err)
		}
		if _, err := fmt.Fprintf(w, "{\"table\":%q,\"key\":%s,\"row\":%s}\n", name, render.AppendJSONString(nil, []byte(e.Key)), render.AppendJSON(nil, row)); err != nil {
			return err
		}
	}
	return nil
}
