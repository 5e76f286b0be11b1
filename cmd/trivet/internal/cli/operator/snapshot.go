package operator

import (
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/chunks"
	"trivet/internal/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// snapshotTime is what saving or restoring a snapshot may take by default.
const snapshotTime = 5 * time.Minute

func newSnapshotSaveCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "save FILE",
		Short: "Save the whole state to a new file",
		Long: `Save the state as a linearizable read sees it. What is secret in it is sealed:
the file is of no use without the keyring of the servers, which is in their
bundles and data directories and not in the file.`,
		Args: cli.OneArg("the FILE to make"),
		RunE: a.WithAPITimeout(snapshotTime, func(q cli.Request) error {
			stream, err := q.API.SaveSnapshot(q.Ctx, &operatorv1.SaveSnapshotRequest{})
			if err != nil {
				return err
			}
			n := &counter{}
			err = cli.WriteNewFile(q.Args[0], io.TeeReader(chunks.Reader(func() ([]byte, error) {
				c, err := stream.Recv()
				return c.GetData(), err
			}), n))
			if err != nil {
				return err
			}
			v := map[string]any{"file": q.Args[0], "bytes": n.n}
			return render.Object(a.Printer(), v, func(w io.Writer) error {
				_, err := fmt.Fprintf(w, "%s (%s)\n", q.Args[0], render.Bytes(n.n))
				return err
			})
		}),
	}
}

// restoredView is what a restore brought back.
type restoredView struct {
	Revision     uint64 `json:"revision"`
	RestoreEpoch uint64 `json:"restoreEpoch"`
	Sessions     uint64 `json:"sessions"`
	Intercepts   uint64 `json:"intercepts"`
}

func newSnapshotRestoreCmd(a *cli.App) *cobra.Command {
	var yes bool
	cmd := &cobra.Command{
		Use:   "restore FILE",
		Short: "Replace the whole state by that of a file",
		Long: `Replace the state of the cluster by that of a snapshot. The file is checked as a
whole before anything changes. Writes that are under way fail; orders from
before are refused by nodes afterwards; sessions get a full period.`,
		Args: cli.OneArg("the FILE of a snapshot"),
		RunE: a.WithAPITimeout(snapshotTime, func(q cli.Request) error {
			if !yes {
				return cli.Usagef("restoring replaces everything that the cluster holds").WithHint("say --yes if that is meant")
			}
			f, err := os.Open(q.Args[0])
			if err != nil {
				return fmt.Errorf("read the snapshot: %w", err)
			}
			defer f.Close()
			stream, err := q.API.RestoreSnapshot(q.Ctx)
			if err != nil {
				return err
			}
			err = chunks.Copy(func(p []byte) error { return stream.Send(&operatorv1.SnapshotChunk{Data: p}) }, f)
			// A stream that the server has ended: its answer says why.
			if err != nil && !errors.Is(err, io.EOF) {
				return fmt.Errorf("send the snapshot: %w", err)
			}
			r, err := stream.CloseAndRecv()
			if err != nil {
				return err
			}
			v := restoredView{r.GetRevision(), r.GetRestoreEpoch(), r.GetSessions(), r.GetIntercepts()}
			return render.Object(a.Printer(), v, func(w io.Writer) error {
				_, err := fmt.Fprintf(w, "restored: revision %d, %d sessions, %d intercepts\n", v.Revision, v.Sessions, v.Intercepts)
				return err
			})
		}),
	}
	cmd.Flags().BoolVar(&yes, "yes", false, "replace everything that the cluster holds")
	return cmd
}

type counter struct{ n uint64 }

func (c *counter) Write(p []byte) (int, error) {
	c.n += uint64(len(p))
	return len(p), nil
}
