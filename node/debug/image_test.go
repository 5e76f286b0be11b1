package debug_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"trivet/internal/debugmd"
	"trivet/node/debug"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
)

// send sends an archive in parts as stock clients do: an error of sending is the
// end of it.
func send(ctx context.Context, client debugsvc.NodeDebugServiceClient, archive []byte, opts ...grpc.CallOption) error {
	stream, err := client.LoadImage(ctx, opts...)
	if err != nil {
		return err
	}
	for part := range slices.Chunk(archive, 1000) {
		if err := stream.Send(&debugapi.ImagePart{DataPart: part}); err != nil {
			return err
		}
	}
	_, err = stream.CloseAndRecv()
	return err
}

func TestAnImageIsTakenToTheEndOfTheStream(t *testing.T) {
	t.Parallel()
	archive := bytes.Repeat([]byte("0123456789"), 200_000)
	var unpacked []bool
	r := newRig(t, func(c *debug.Config) {
		c.Images = loader(func(_ context.Context, r io.Reader, opts debug.LoadOptions) (debug.LoadResult, error) {
			unpacked = append(unpacked, opts.Unpack)
			got := make([]byte, 1500) // and no more, as a reader of tar does
			_, err := io.ReadFull(r, got)
			if !bytes.Equal(got, archive[:1500]) {
				err = errors.New("other bytes came")
			}
			return debug.LoadResult{Images: []string{"docker.io/library/a:1", "b"}}, err
		})
	})
	client := r.client()
	var trailer metadata.MD
	if err := send(t.Context(), client, archive, grpc.Trailer(&trailer)); err != nil {
		t.Fatal(err)
	}
	if d := cmp.Diff([]string{"docker.io/library/a:1", "b"}, trailer.Get(debugmd.Image)); d != "" {
		t.Errorf("images (-want +got):\n%s", d)
	}
	if end := r.records(2)[1]; end.What["bytes"] != float64(len(archive)) || end.Code != "OK" {
		t.Errorf("the audit says %+v", end)
	}
	if err := send(metadata.AppendToOutgoingContext(t.Context(), debugmd.Unpack, "true"), client, archive); err != nil {
		t.Fatal(err)
	}
	if d := cmp.Diff([]bool{false, true}, unpacked); d != "" {
		t.Errorf("unpacked (-want +got):\n%s", d)
	}
}

// TestAStockClientSeesWhyAnImageWasRefused: it sends everything before it looks.
func TestAStockClientSeesWhyAnImageWasRefused(t *testing.T) {
	t.Parallel()
	r := newRig(t, func(c *debug.Config) {
		c.Images = loader(func(context.Context, io.Reader, debug.LoadOptions) (debug.LoadResult, error) {
			return debug.LoadResult{}, errors.New("the disk is full")
		})
	})
	err := send(t.Context(), r.client(), make([]byte, 3<<20))
	if status.Code(err) != codes.Unknown || status.Convert(err).Message() != "import the image: the disk is full" {
		t.Errorf("it sees %v", err)
	}
}

func TestALoaderLearnsThatTheClientWent(t *testing.T) {
	t.Parallel()
	seen := make(chan error, 1)
	r := newRig(t, func(c *debug.Config) {
		c.Images = loader(func(_ context.Context, r io.Reader, _ debug.LoadOptions) (debug.LoadResult, error) {
			_, err := io.Copy(io.Discard, r)
			seen <- err
			return debug.LoadResult{}, err
		})
	})
	ctx, cancel := context.WithCancel(t.Context())
	stream, err := r.client().LoadImage(ctx)
	if err == nil {
		err = stream.Send(&debugapi.ImagePart{DataPart: []byte("half of it")})
	}
	if err != nil {
		t.Fatal(err)
	}
	r.records(1)
	cancel()
	// The end of a stream that was cut off must not look like that of the archive.
	if err := <-seen; err == nil {
		t.Error("the loader takes half an archive for a whole one")
	}
	if end := r.records(2)[1]; end.Code != codes.Canceled.String() {
		t.Errorf("the audit says %+v", end)
	}
}

func TestLoadImagePanicIsNotRetried(t *testing.T) {
	t.Parallel()
	r := newRig(t, func(c *debug.Config) {
		c.Images = loader(func(context.Context, io.Reader, debug.LoadOptions) (debug.LoadResult, error) { panic("boom") })
	})
	err := send(t.Context(), r.client(), []byte("archive"))
	if status.Code(err) != codes.Unknown || !strings.Contains(err.Error(), "boom") {
		t.Errorf("LoadImage() = %v, want Unknown with the panic value", err)
	}
	if got := r.actors.Stats().Kinds["image-load"]; got.Failures != 1 || got.Restarts != 0 || got.Live != 0 {
		t.Errorf("actor stats = %+v, want 1 failure, no restart and no live actor", got)
	}
}
