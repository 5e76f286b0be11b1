package debug

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/chunks"
	"trivet/internal/debugmd"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// imagesAtOnce is how many nodes get an archive at the same time by default: enough to
// fill most networks, and little enough for the servers that relay it.
const imagesAtOnce = 4

// imageFlags say how an archive is loaded.
type imageFlags struct {
	unpack, quiet, everywhere bool
	atOnce                    int
}

func newLoadImageCmd(t *debugTarget) *cobra.Command {
	var f imageFlags
	cmd := &cobra.Command{
		Use:   "load-image FILE",
		Short: "Give an image archive to the container runtime of a node, or of all (role debug or operator)",
		Long: `Give an image archive to the container runtime of a node, or of all nodes, so that
pods can use the image without a registry. FILE is what docker save or another tool
wrote; - reads standard input, for one node.

With --all-nodes one node that does not take the image does not keep it from the
others. The command then exits with 1, and says which it was and why.`,
		Example: `  trivet debug load-image --node node-1 image.tar
  docker save web:1 | trivet debug load-image --node node-1 -
  trivet debug load-image --all-nodes --at-once 2 image.tar`,
		Args: cli.OneArg("the FILE of an image archive"),
	}
	one := t.with(func(ctx context.Context, api debugsvc.NodeDebugServiceClient, args []string) error {
		return t.loadImage(ctx, api, args[0], f)
	})
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		switch {
		case !f.everywhere && cmd.Flags().Changed("at-once"):
			return cli.Usagef("--at-once is for --all-nodes")
		case !f.everywhere:
			return one(cmd, args)
		case t.node != "" || t.address != "":
			return cli.Usagef("--all-nodes leaves no choice of a node").WithHint("leave out --node and --address")
		case f.atOnce < 1:
			return cli.Usagef("--at-once must be at least 1")
		}
		return t.loadImageEverywhere(cmd, args[0], f)
	}
	cmd.Flags().BoolVar(&f.everywhere, "all-nodes", false, "load it on every node that the servers know")
	cmd.Flags().IntVar(&f.atOnce, "at-once", imagesAtOnce, "with --all-nodes, the `number` of nodes that get it at the same time")
	cmd.Flags().BoolVar(&f.unpack, "unpack", false, "unpack the images too, so that the first container starts sooner")
	cmd.Flags().BoolVar(&f.quiet, "quiet", false, "do not say how much was sent")
	return cmd
}

// loadImage loads an archive on the node that api is for.
func (t *debugTarget) loadImage(ctx context.Context, api debugsvc.NodeDebugServiceClient, file string, f imageFlags) error {
	in, size, err := openImage(t.a, file)
	if err != nil {
		return err
	}
	defer in.Close()
	l := &imageLoad{node: t.node, size: size}
	m := newImageMeter(t.a, f.quiet, l)
	m.start()
	err = l.send(ctx, api, in, f.unpack)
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

// loadImageEverywhere loads an archive on all nodes, some at once. What one of them says
// does not end what the others do.
func (t *debugTarget) loadImageEverywhere(cmd *cobra.Command, file string, f imageFlags) error {
	archive, size, err := openForMany(file)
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
	m := newImageMeter(t.a, f.quiet, loads...)
	m.start()
	var g errgroup.Group
	g.SetLimit(f.atOnce)
	for _, l := range loads {
		g.Go(func() error {
			err := t.loadOn(ctx, pool, l, io.NewSectionReader(archive, 0, size), cmd.CommandPath(), f.unpack)
			m.ended(l, t.explain(err))
			return nil
		})
	}
	_ = g.Wait() // each load has its own error
	m.stop()
	return reportLoads(t.a, loads)
}

// loadOn loads an archive on one of many nodes.
func (t *debugTarget) loadOn(ctx context.Context, pool *client.Pool, l *imageLoad, archive io.Reader, purpose string, unpack bool) error {
	if err := ctx.Err(); err != nil {
		return err // before its turn
	}
	conn, err := pool.DialDebug(ctx, l.node, purpose)
	if err != nil {
		return err
	}
	defer conn.Close()
	return l.send(ctx, debugsvc.NewNodeDebugServiceClient(conn), archive, unpack)
}

// imageLoads returns one for each node that the servers know.
func imageLoads(ctx context.Context, pool *client.Pool, size int64) ([]*imageLoad, error) {
	api := operatorsvc.NewOperatorClient(pool)
	nodes, _, err := cli.AllPages(func(p *operatorv1.Page) ([]*operatorv1.Node, string, uint64, error) {
		r, err := api.ListNodes(ctx, &operatorv1.ListNodesRequest{Page: p})
		return r.GetNodes(), r.GetNextPageToken(), r.GetRevision(), err
	})
	if err != nil {
		return nil, err
	}
	if len(nodes) == 0 {
		return nil, errs.New(codes.NotFound, "NODE_NOT_FOUND", "there is no node").WithHint("start one: trivet node run --help")
	}
	return cli.Map(nodes, func(n *operatorv1.Node) *imageLoad { return &imageLoad{node: n.GetName(), size: size} }), nil
}

// reportLoads shows what has become of the loads, and fails if one has.
func reportLoads(a *cli.App, loads []*imageLoad) error {
	all, failed := cli.Map(loads, (*imageLoad).view), 0
	for i, v := range all {
		if v.Message != "" {
			failed++
		}
		all[i].Event = ""
	}
	// Events have said it already.
	if a.Printer().Format != render.JSONL {
		if err := render.List(a.Printer(), all, 0, "nodes", loadColumns); err != nil {
			return err
		}
	}
	if failed > 0 {
		return errs.New(codes.Unknown, "IMAGE_NOT_EVERYWHERE", "%d of %d nodes have not loaded the image", failed, len(all)).
			WithHint("see above why; then load it on them with --node")
	}
	return nil
}

var loadColumns = []render.Column[loadView]{
	{Name: "NODE", Value: func(v loadView) string { return v.Node }},
	{Name: "LOADED", Value: func(v loadView) string {
		if v.Message != "" {
			return "nothing"
		}
		return v.names()
	}},
	{Name: "WHY NOT", Value: func(v loadView) string { return v.Message }},
	{Name: "WHAT TO DO", Value: func(v loadView) string { return v.Hint }},
}

// send gives an archive to a node, and notes how far it is and what was loaded.
func (l *imageLoad) send(ctx context.Context, api debugsvc.NodeDebugServiceClient, archive io.Reader, unpack bool) error {
	l.phase.Store(loadSending)
	if unpack {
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
	// A stream that the node has ended: its answer says why.
	if err != nil && !errors.Is(err, io.EOF) {
		return fmt.Errorf("send the image: %w", err)
	}
	l.phase.Store(loadStoring)
	if _, err := stream.CloseAndRecv(); err != nil {
		return err
	}
	l.images = append([]string{}, trailer.Get(debugmd.Image)...)
	l.phase.Store(loadDone)
	return nil
}

// openImage opens an archive, or standard input for -, and tells its size if it has
// one.
func openImage(a *cli.App, name string) (io.ReadCloser, int64, error) {
	if name == "-" {
		return io.NopCloser(a.In), 0, nil
	}
	f, err := os.Open(name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, 0, errs.New(codes.NotFound, "FILE_NOT_FOUND", "read the image: %w", err)
	}
	if err != nil {
		return nil, 0, fmt.Errorf("read the image: %w", err)
	}
	st, err := f.Stat()
	if err != nil {
		f.Close()
		return nil, 0, fmt.Errorf("read the image: %w", err)
	}
	return f, st.Size(), nil
}

// openForMany opens an archive that is read by several at once.
func openForMany(name string) (*os.File, int64, error) {
	const hint = "save the archive in a file first"
	if name == "-" {
		return nil, 0, cli.Usagef("standard input can be read only once, not for each node").WithHint(hint)
	}
	in, size, err := openImage(new(cli.App), name)
	if err != nil {
		return nil, 0, err
	}
	f := in.(*os.File)
	if st, err := f.Stat(); err != nil || !st.Mode().IsRegular() {
		f.Close()
		return nil, 0, cli.Usagef("%s is not a file that can be read for each node", name).WithHint(hint)
	}
	return f, size, nil
}

// names are those of the images that were loaded.
func (v loadView) names() string {
	if len(v.Images) == 0 {
		return "no image with a name"
	}
	return strings.Join(v.Images, ", ")
}
