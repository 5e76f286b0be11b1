package debug

import (
	"context"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/internal/actor"
	"trivet/internal/chunks"
	"trivet/internal/debugmd"
	"trivet/internal/errs"
	"trivet/proto/metropolis/debugapi"
)

// drainFor is how long the rest of an archive is still taken after an error. Stock
// clients see the error only once they have sent all.
const drainFor = 5 * time.Second

// Reasons of errors.
const (
	// ReasonImages: the node has no container runtime that takes images.
	ReasonImages = "IMAGES_UNAVAILABLE"
	// ReasonImport: the runtime did not take the archive.
	ReasonImport = "IMAGE_NOT_IMPORTED"
)

// LoadOptions are what the caller wants besides the contract.
type LoadOptions struct {
	// Unpack has the image ready to run, not only stored.
	Unpack bool
}

// LoadResult is what an archive had in it.
type LoadResult struct {
	// Images are their names.
	Images []string
}

// ImageLoader gives image archives to a container runtime.
type ImageLoader interface {
	// Load reads an archive to its end, or as far as it needs, and keeps nothing of
	// it when it fails or ctx ends. How much it takes at most is its own affair. An
	// error of r is returned as it is, or wrapped. An *errs.Error with the code
	// Unavailable says that there is no runtime; all others reach the caller as
	// Unknown, with their reason and hint: the contract has no other code.
	Load(ctx context.Context, r io.Reader, opts LoadOptions) (LoadResult, error)
}

// LoadImage implements the contract.
func (s *Service) LoadImage(in grpc.ClientStreamingServer[debugapi.ImagePart, debugapi.LoadImageResponse]) error {
	what := map[string]any{}
	return s.run(in.Context(), call{method: "LoadImage", roles: keepers, what: what, do: func(ctx context.Context, _ string) error {
		size := 0
		defer func() { what["bytes"] = size }()
		next := func() ([]byte, error) {
			part, err := in.Recv()
			size += len(part.GetDataPart())
			return part.GetDataPart(), err
		}
		archive := chunks.Reader(next)
		result, err := s.load(ctx, archive)
		if err != nil {
			drain(next, time.Now().Add(drainFor))
			return err
		}
		// The loader stops at the end of the archive, before what fills up its last
		// block; a client that still sends that must not see an error.
		if _, err := io.Copy(io.Discard, archive); err != nil {
			return err
		}
		what["images"] = result.Images
		in.SetTrailer(metadata.MD{debugmd.Image: result.Images})
		return in.SendAndClose(&debugapi.LoadImageResponse{})
	}})
}

// drain takes what still comes: to its end, or to the first part after that time. A
// client that sends nothing more holds its place, as it could have done before.
func drain(next func() ([]byte, error), until time.Time) {
	for time.Now().Before(until) {
		if _, err := next(); err != nil {
			return
		}
	}
}

// imageLoadRestart is the restart policy of an image load. The archive is a stream
// that cannot be replayed, so a failure goes straight to the caller.
var imageLoadRestart = actor.RestartPolicy{Intensity: actor.NoRestart}

// load imports archive in an actor and maps errors to the contract's codes.
func (s *Service) load(ctx context.Context, archive io.Reader) (LoadResult, error) {
	if s.cfg.Images == nil {
		return LoadResult{}, errs.New(codes.Unavailable, ReasonImages, "this node has no container runtime that takes images").
			WithHint("set containerd in its configuration, or load the image where that is")
	}
	opts := LoadOptions{Unpack: single(ctx, debugmd.Unpack) == "true"}
	var result LoadResult
	err := s.imageLoads.run(ctx, func(ctx context.Context) (err error) {
		result, err = s.cfg.Images.Load(ctx, archive, opts)
		return err
	})
	err = coded(err, codes.Unknown, ReasonImport, "import the image")
	if e := errs.From(err); e != nil && e.Code != codes.Unavailable && e.Reason != ReasonBusy {
		known := *e
		known.Code = codes.Unknown
		err = &known
	}
	return result, err
}
