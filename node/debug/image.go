//go:build linux

package debug

import (
	"context"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/rpc/chunks"
	"trivet/internal/rpc/debugmd"
	"trivet/proto/metropolis/debugapi"
)

// An ImageLoader imports image archives into a container runtime.
type ImageLoader interface {
	// Load imports the archive in r and returns the names of its images. name, if set, replaces
	// the names of the only image. Load enforces its own size limits. It need not
	// read to EOF, and must leave nothing behind on failure. An *errs.Error with code
	// Unavailable means that the runtime is unreachable. As the Metropolis API
	// prescribes, other errors reach the caller as Unknown, with their reason and
	// hint.
	Load(ctx context.Context, r io.Reader, name string) ([]string, error)
}

// LoadImage imports a streamed image archive and returns the image names in the
// trailer.
func (s *Service) LoadImage(in grpc.ClientStreamingServer[debugapi.ImagePart, debugapi.LoadImageResponse]) error {
	details := map[string]any{}
	load := func(ctx context.Context, _ string) error {
		size := 0
		defer func() { details["bytes"] = size }()
		archive := chunks.Reader(func() ([]byte, error) {
			part, err := in.Recv()
			size += len(part.GetDataPart())
			return part.GetDataPart(), err
		})
		names, err := s.importArchive(ctx, archive)
		if err != nil {
			return err
		}
		// The loader may stop before the tar padding. Consume it, so that the client's
		// last sends succeed.
		if _, err := io.Copy(io.Discard, archive); err != nil {
			return err
		}
		details["images"] = names
		in.SetTrailer(metadata.MD{debugmd.Image: names})
		return in.SendAndClose(&debugapi.LoadImageResponse{})
	}
	err := s.serveCall(in.Context(), call{method: "LoadImage", details: details, handle: load})
	if err != nil && isPlaintext(in.Context()) {
		// dbg shows the error only if it could send the whole archive. Otherwise it says "EOF".
		for in.RecvMsg(new(debugapi.ImagePart)) == nil {
			continue
		}
	}
	return err
}

// imageLoadRestart is the restart policy of an image load. The archive is a stream
// that cannot be replayed, so a failure goes straight to the caller.
var imageLoadRestart = actor.RestartPolicy{Intensity: actor.NoRestart, OnExceed: actor.FailOwner}

// importArchive imports archive in an actor and maps errors to the contract's codes.
func (s *Service) importArchive(ctx context.Context, archive io.Reader) (names []string, err error) {
	if s.cfg.Images == nil {
		return nil, errs.Errorf(codes.Unavailable, "this node has no container runtime configured").
			WithHint("set containerd in the node configuration")
	}
	name := metadataValue(ctx, debugmd.Image)
	err = s.imageLoads.run(ctx, newLoadActor(func(ctx context.Context) (err error) {
		names, err = s.cfg.Images.Load(ctx, archive, name)
		return err
	}))
	err = withDefaultCode(err, codes.Unknown, "import image")
	// The contract allows only Unavailable and Unknown. A full node is trivet's own case.
	if e := errs.From(err); e != nil && e.Code != codes.Unavailable && e.Reason != ReasonBusy {
		converted := *e
		converted.Code = codes.Unknown
		err = &converted
	}
	return names, err
}

// A loadActor is the job of an image load. The loader cleans up after itself, so the
// actor only contains its panics and keeps its result.
type loadActor struct {
	load func(context.Context) error
	err  error
}

func newLoadActor(load func(context.Context) error) *loadActor {
	return &loadActor{load: load, err: actor.ErrStopped}
}

func (a *loadActor) Start(c *actor.Ctx[stepDone]) error {
	// The caller sets the pace.
	c.GoUntilStopped("load", func(ctx context.Context) stepDone { return stepDone{a.load(ctx)} })
	return nil
}

func (a *loadActor) Handle(c *actor.Ctx[stepDone], m stepDone) error {
	a.err = m.err
	c.StopSelf()
	return nil
}

func (*loadActor) Stop(*actor.Ctx[stepDone], actor.Reason) {}

func (a *loadActor) result() error { return a.err }
