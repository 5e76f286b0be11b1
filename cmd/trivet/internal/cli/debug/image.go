package debug

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/internal/rpc/chunks"
	"trivet/internal/rpc/debugmd"
	"trivet/internal/rpc/listing"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// defaultParallelism saturates most networks without overloading the relays.
const defaultParallelism = 4

// imageFlags holds the flags of "debug load-image".
type imageFlags struct {
	unpack, quiet, allNodes bool
	tag                     string
	parallel                int
}

func newLoadImageCmd(t *debugTarget) *cobra.Command {
	var f imageFlags
	cmd := &cobra.Command{
		Use:   "load-image FILE",
		Short: "Load a container image onto nodes",
		Long: `Load a container image onto nodes.

Imports an image archive, such as the output of "docker save", so that pods can
use it without a registry. For a single node, FILE may be - for standard input.

With --all-nodes, a failure on one node does not stop the others. The command
lists the failures and exits with code 1.

Requires the debug or operator role.`,
		Example: `  trivet debug load-image --node node-1 image.tar
  docker save web:1 | trivet debug load-image --node node-1 -
  trivet debug load-image --all-nodes --parallel 2 image.tar`,
		Args: cli.OneArg("an image archive FILE"),
	}
	one := t.withService(func(ctx context.Context, api debugsvc.NodeDebugServiceClient, args []string) error {
		return t.loadImage(ctx, api, args[0], f)
	})
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		switch {
		case !f.allNodes && cmd.Flags().Changed("parallel"):
			return render.Usagef("--parallel requires --all-nodes")
		case !f.allNodes:
			return one(cmd, args)
		case t.node != "" || t.address != "":
			return render.Usagef("--all-nodes cannot be used with --node or --node-address").WithHint("omit --node and --node-address to load the image on every node")
		case f.parallel < 1:
			return render.Usagef("--parallel must be at least 1")
		}
		return t.loadOnAllNodes(cmd, args[0], f)
	}
	cmd.Flags().BoolVar(&f.allNodes, "all-nodes", false, "Load the image on every node")
	cmd.Flags().IntVar(&f.parallel, "parallel", defaultParallelism, "With --all-nodes, upload to at most `n` nodes concurrently")
	cmd.Flags().StringVar(&f.tag, "tag", "", "Load the archive's only image as this `name:tag`")
	cmd.Flags().BoolVar(&f.unpack, "unpack", false, "Unpack the image so that the first container starts faster")
	cmd.Flags().BoolVarP(&f.quiet, "quiet", "q", false, "Do not report progress")
	return cmd
}

// loadImage uploads an archive to a single node.
func (t *debugTarget) loadImage(ctx context.Context, api debugsvc.NodeDebugServiceClient, file string, f imageFlags) error {
	in, size, err := openImage(t.a, file)
	if err != nil {
		return err
	}
	defer in.Close()
	l := &imageLoad{node: t.node, size: size}
	m := newProgressMeter(t.a, f.quiet, l)
	m.start()
	err = l.send(ctx, api, in, f)
	m.stop()
	if err != nil {
		return err
	}
	v := l.view()
	if t.a.Printer().Format != render.JSONL {
		v.Event = ""
	}
	return render.Object(t.a.Printer(), v, func(w io.Writer) error {
		_, err := fmt.Fprintf(w, "loaded %s (%s)\n", render.Clean(v.names()), render.Bytes(uint64(v.Bytes)))
		return err
	})
}

// loadOnAllNodes uploads an archive to every node with bounded concurrency. A
// failure on one node does not affect the other nodes.
func (t *debugTarget) loadOnAllNodes(cmd *cobra.Command, file string, f imageFlags) error {
	archive, size, err := openSeekable(file)
	if err != nil {
		return err
	}
	defer archive.Close()
	ctx := cmd.Context()
	if t.a.Flags.Timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, t.a.Flags.Timeout)
		defer cancel()
	}
	pool, err := t.a.Dial(ctx)
	if err != nil {
		return err
	}
	defer pool.Close()
	loads, err := imageLoads(ctx, pool, size)
	if err != nil {
		return err
	}
	m := newProgressMeter(t.a, f.quiet, loads...)
	m.start()
	var g errgroup.Group
	g.SetLimit(f.parallel)
	for _, l := range loads {
		g.Go(func() error {
			err := t.loadOn(ctx, pool, l, io.NewSectionReader(archive, 0, size), cmd.CommandPath(), f)
			m.finish(l, t.addHint(err))
			return nil
		})
	}
	_ = g.Wait() // errors are recorded per load
	m.stop()
	return reportLoads(t.a, loads)
}

// loadOn connects to the node of l and uploads the archive.
func (t *debugTarget) loadOn(ctx context.Context, pool *client.Pool, l *imageLoad, archive io.Reader, purpose string, f imageFlags) error {
	if err := ctx.Err(); err != nil {
		return err // canceled while queued
	}
	conn, err := pool.DialDebug(ctx, l.node, purpose)
	if err != nil {
		return err
	}
	defer conn.Close()
	return l.send(ctx, debugsvc.NewNodeDebugServiceClient(conn), archive, f)
}

// imageLoads returns a pending load for each node in the cluster.
func imageLoads(ctx context.Context, pool *client.Pool, size int64) ([]*imageLoad, error) {
	api := operatorsvc.NewOperatorClient(pool)
	nodes, _, err := listing.Nodes(ctx, api)
	if err != nil {
		return nil, err
	}
	nodes = slices.DeleteFunc(nodes, func(n *operatorv1.Node) bool { return n.GetStockAgent() != nil })
	if len(nodes) == 0 {
		return nil, errs.Errorf(codes.NotFound, "the cluster has no nodes").WithHint("see 'trivet node --help'")
	}
	return render.Map(nodes, func(n *operatorv1.Node) *imageLoad { return &imageLoad{node: n.GetName(), size: size} }), nil
}

// reportLoads prints the result of each load and returns an error if any failed.
func reportLoads(a *cli.App, loads []*imageLoad) error {
	all, failed := render.Map(loads, (*imageLoad).view), 0
	for i, v := range all {
		if v.Message != "" {
			failed++
		}
		all[i].Event = ""
	}
	// With -o jsonl, the results were already printed as events.
	if a.Printer().Format != render.JSONL {
		if err := render.List(a.Printer(), all, 0, "nodes", loadColumns); err != nil {
			return err
		}
	}
	if failed > 0 {
		return render.PartialFailuref("failed to load the image on %d of %d nodes", failed, len(all)).
			WithHint("fix the errors above, then retry each node with --node")
	}
	return nil
}

var loadColumns = []render.Column[loadView]{
	{Name: "NODE", Value: func(v loadView) string { return v.Node }},
	{Name: "LOADED", Value: func(v loadView) string {
		if v.Message != "" {
			return ""
		}
		return v.names()
	}},
	{Name: "ERROR", Value: func(v loadView) string { return v.Message }},
	{Name: "HINT", Value: func(v loadView) string { return v.Hint }},
}

// send uploads the archive, recording progress and the imported image names.
func (l *imageLoad) send(ctx context.Context, api debugsvc.NodeDebugServiceClient, archive io.Reader, f imageFlags) error {
	l.phase.Store(loadSending)
	if f.tag != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, debugmd.Image, f.tag)
	}
	if f.unpack {
		ctx = metadata.AppendToOutgoingContext(ctx, debugmd.Unpack, "true")
	}
	var trailer metadata.MD
	stream, err := api.LoadImage(ctx, grpc.Trailer(&trailer))
	if err != nil {
		return err
	}
	err = chunks.Copy(func(p []byte) error {
		if err := stream.Send(&debugapi.ImagePart{DataPart: p}); err != nil {
			return err
		}
		l.sent.Add(int64(len(p)))
		return nil
	}, archive)
	// Send returns io.EOF if the node ended the stream; CloseAndRecv has the cause.
	if err != nil && !errors.Is(err, io.EOF) {
		return fmt.Errorf("upload image: %w", err)
	}
	l.phase.Store(loadImporting)
	if _, err := stream.CloseAndRecv(); err != nil {
		return err
	}
	l.images = append([]string{}, trailer.Get(debugmd.Image)...)
	l.phase.Store(loadDone)
	return nil
}

// openImage opens an archive, or standard input for "-". The size is 0 if unknown.
func openImage(a *cli.App, name string) (io.ReadCloser, int64, error) {
	if name == "-" {
		return io.NopCloser(a.In), 0, nil
	}
	f, err := os.Open(name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, 0, errs.Errorf(codes.NotFound, "read image: %w", err)
	}
	if err != nil {
		return nil, 0, fmt.Errorf("read image: %w", err)
	}
	st, err := f.Stat()
	if err != nil {
		f.Close()
		return nil, 0, fmt.Errorf("read image: %w", err)
	}
	return f, st.Size(), nil
}

// openSeekable opens an archive for concurrent reads. It must be a regular file.
func openSeekable(name string) (*os.File, int64, error) {
	const hint = "save the archive to a file first"
	if name == "-" {
		return nil, 0, render.Usagef("--all-nodes cannot read from standard input").WithHint(hint)
	}
	in, size, err := openImage(new(cli.App), name)
	if err != nil {
		return nil, 0, err
	}
	f := in.(*os.File)
	if st, err := f.Stat(); err != nil || !st.Mode().IsRegular() {
		f.Close()
		return nil, 0, render.Usagef("%s is not a regular file, which --all-nodes requires", name).WithHint(hint)
	}
	return f, size, nil
}

// names returns the imported image names for display.
func (v loadView) names() string {
	if len(v.Images) == 0 {
		return "<untagged>"
	}
	return strings.Join(v.Images, ", ")
}
