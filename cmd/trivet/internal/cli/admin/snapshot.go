package admin

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/output/outfile"
	"trivet/internal/output/render"
	"trivet/internal/rpc/chunks"
	"trivet/internal/stringsx"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// snapshotTimeout is the default timeout for saving or restoring a snapshot.
const snapshotTimeout = 5 * time.Minute

func newSnapshotSaveCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "save FILE",
		Short: "Save a snapshot of the cluster state",
		Long: `The snapshot includes every acknowledged write and the module bundles. FILE must
not exist yet, and - is standard output. If a bundle is lost, the snapshot is
saved without it, and the exit code is 1.

Secrets in the snapshot are encrypted with the servers' keyring. The keyring is
not included, so back it up separately.`,
		Example: `  trivet admin snapshot save backup.snap`,
		Args:    cli.OneArg("an output FILE"),
		RunE: a.WithAPITimeout(snapshotTimeout, func(q cli.Request) error {
			stream, err := q.API.SaveSnapshot(q.Ctx, &operatorv1.SaveSnapshotRequest{})
			if err != nil {
				return err
			}
			var size atomic.Uint64
			missing, progress := []string{}, a.StartProgress(func() string { return stringsx.Bytes(size.Load()) + " received" })
			err = outfile.WriteNew(a.Out, q.Args[0], chunks.Reader(func() ([]byte, error) {
				c, err := stream.Recv()
				missing = append(missing, c.GetMissingBundles()...)
				size.Add(uint64(len(c.GetData())))
				return c.GetData(), err
			}), 0o600)
			progress.Stop()
			if err != nil {
				return err
			}
			v := map[string]any{"file": q.Args[0], "bytes": size.Load(), "missingBundles": missing}
			err = a.PrinterBeside(q.Args[0]).Resultf(v, "saved %s (%s)", q.Args[0], stringsx.Bytes(size.Load()))
			return cmp.Or(err, reportMissing("saved", missing))
		}),
	}
}

// reportMissing returns an error if a snapshot was saved or restored without some bundles.
func reportMissing(action string, bundles []string) error {
	if len(bundles) == 0 {
		return nil
	}
	return render.PartialFailuref("the snapshot was %s without these module bundles, which must be pushed again: %s",
		action, strings.Join(bundles, ", "))
}

// restoredView is the output of "snapshot restore".
type restoredView struct {
	Revision        uint64   `json:"revision"`
	RestoreEpoch    uint64   `json:"restoreEpoch"`
	Sessions        uint64   `json:"sessions"`
	Intercepts      uint64   `json:"intercepts"`
	Bundles         uint64   `json:"bundles"`
	MissingBundles  []string `json:"missingBundles,omitempty"`
	RevocationsLost bool     `json:"revocationsLost"`
	Warnings        []string `json:"warnings,omitempty"`
}

func newSnapshotRestoreCmd(a *cli.App) *cobra.Command {
	var force, newKeys bool
	cmd := &cobra.Command{
		Use:   "restore FILE",
		Short: "Replace the cluster state with a snapshot",
		Long: `The snapshot is verified before anything changes. Writes in progress fail, nodes
reject assignments issued before the restore, and session expiry timers restart.

A restore does not roll back denials, restrictions, tokens or key rotations. New
servers cannot know those that came after the snapshot. A restore on them
therefore revokes all tokens, and the certificates of all users but you.

If the old CA was stolen or lost, restore on servers that have a new CA, and add
--new-keys. The servers keep their CA, and discard the snapshot's keys, tokens
and sessions.`,
		Example: `  trivet admin snapshot restore backup.snap --force`,
		Args:    cli.OneArg("a snapshot FILE"),
		RunE: a.WithAPITimeout(snapshotTimeout, func(q cli.Request) error {
			if !force {
				return render.Usagef("restoring a snapshot replaces all cluster state").WithHint("pass --force to confirm")
			}
			f, err := os.Open(q.Args[0])
			if err != nil {
				return fmt.Errorf("read snapshot: %w", err)
			}
			defer f.Close()
			stream, err := q.API.RestoreSnapshot(q.Ctx)
			if err != nil {
				return err
			}
			content, progress := a.StartReading(f, "Restoring "+q.Args[0])
			defer progress.Stop()
			err = chunks.Copy(func(p []byte) error { return stream.Send(&operatorv1.SnapshotChunk{Data: p, NewKeys: newKeys}) }, content)
			// Send returns io.EOF if the server ended the stream; CloseAndRecv has the
			// cause.
			if err != nil && !errors.Is(err, io.EOF) {
				return fmt.Errorf("upload snapshot: %w", err)
			}
			r, err := stream.CloseAndRecv()
			progress.Stop()
			if errs.Code(err) == codes.Unavailable && errs.From(err).Hint == "" {
				return errs.From(err).WithHint("the restore has either happened or changed nothing; run the command again")
			}
			if err != nil {
				return err
			}
			return printRestored(a, r)
		}),
	}
	cmd.Flags().BoolVar(&force, "force", false, "Confirm that all cluster state is replaced")
	cmd.Flags().BoolVar(&newKeys, "new-keys", false, "Keep the servers' new CA, and discard the snapshot's keys, tokens and sessions")
	return cmd
}

func printRestored(a *cli.App, r *operatorv1.RestoreSnapshotResponse) error {
	v := restoredView{
		Revision: r.GetRevision(), RestoreEpoch: r.GetRestoreEpoch(), Sessions: r.GetSessions(), Intercepts: r.GetIntercepts(),
		Bundles: r.GetBundles(), MissingBundles: r.GetMissingBundles(), RevocationsLost: r.GetRevocationsLost(), Warnings: r.GetWarnings(),
	}
	for _, text := range v.Warnings {
		a.Warn(text)
	}
	err := a.Printer().Resultf(v, "restored: revision %d (sessions: %d, intercepts: %d, module bundles: %d)",
		v.Revision, v.Sessions, v.Intercepts, v.Bundles)
	return cmp.Or(err, reportMissing("restored", v.MissingBundles))
}
