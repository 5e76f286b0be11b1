//go:build linux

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

	"trivet/internal/rpc/debugmd"
	"trivet/node/debug"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
	"trivet/test/kit/wait"
)

// uploadImage sends an archive like a Metropolis client, which gives up on the
// first send error.
func uploadImage(ctx context.Context, client debugsvc.NodeDebugServiceClient, archive []byte, opts ...grpc.CallOption) error {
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

func TestLoadImageConsumesStream(t *testing.T) {
	t.Parallel()
	archive := bytes.Repeat([]byte("0123456789"), 200_000)
	f := newFixture(t, func(c *debug.Config) {
		c.Images = loaderFunc(func(_ context.Context, r io.Reader, _ string) ([]string, error) {
			got := make([]byte, 1500) // stop before EOF, like a tar reader
			_, err := io.ReadFull(r, got)
			if !bytes.Equal(got, archive[:1500]) {
				err = errors.New("archive content differs")
			}
			return []string{"docker.io/library/a:1", "b"}, err
		})
	})
	client := f.client()
	var trailer metadata.MD
	if err := uploadImage(t.Context(), client, archive, grpc.Trailer(&trailer)); err != nil {
		t.Fatal(err)
	}
	if d := cmp.Diff([]string{"docker.io/library/a:1", "b"}, trailer.Get(debugmd.Image)); d != "" {
		t.Errorf("images (-want +got):\n%s", d)
	}
	if end := f.auditRecords(2)[1]; end.Details["bytes"] != float64(len(archive)) || end.Code != "OK" {
		t.Errorf("unexpected audit record: %+v", end)
	}
}

// A Metropolis client sends the whole archive before it reads the status.
func TestLoadImageDrainsAfterError(t *testing.T) {
	t.Parallel()
	f := newFixture(t, func(c *debug.Config) {
		c.Images = loaderFunc(func(context.Context, io.Reader, string) ([]string, error) {
			return nil, errors.New("the disk is full")
		})
	})
	err := uploadImage(t.Context(), f.client(), make([]byte, 3<<20))
	if status.Code(err) != codes.Unknown || status.Convert(err).Message() != "import image: the disk is full" {
		t.Errorf("LoadImage() = %v, want Unknown with the loader's error", err)
	}
}

// A call can also be refused before any of its archive is read.
func TestLoadImageDrainsWhenBusy(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	const maxCalls = 64
	followers := f.client()
	for range maxCalls {
		_, err := followers.GetLogs(t.Context(), &debugapi.GetLogsRequest{
			BacklogMode: debugapi.GetLogsRequest_BACKLOG_DISABLE, StreamMode: debugapi.GetLogsRequest_STREAM_UNBUFFERED,
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	wait.Until(t, "the call limit", func() bool { return f.logs.Stats().Readers == maxCalls })
	if err := uploadImage(t.Context(), f.client(), make([]byte, 3<<20)); status.Code(err) != codes.ResourceExhausted {
		t.Errorf("LoadImage() = %v, want ResourceExhausted", err)
	}
}

func TestLoadImageCancel(t *testing.T) {
	t.Parallel()
	seen := make(chan error, 1)
	f := newFixture(t, func(c *debug.Config) {
		c.Images = loaderFunc(func(_ context.Context, r io.Reader, _ string) ([]string, error) {
			_, err := io.Copy(io.Discard, r)
			seen <- err
			return nil, err
		})
	})
	ctx, cancel := context.WithCancel(t.Context())
	stream, err := f.client().LoadImage(ctx)
	if err == nil {
		err = stream.Send(&debugapi.ImagePart{DataPart: []byte("half of it")})
	}
	if err != nil {
		t.Fatal(err)
	}
	f.auditRecords(1)
	cancel()
	// A canceled upload must not look like EOF.
	if err := <-seen; err == nil {
		t.Error("reading a canceled upload succeeded, want an error")
	}
	if end := f.auditRecords(2)[1]; end.Code != codes.Canceled.String() {
		t.Errorf("unexpected audit record: %+v", end)
	}
}

func TestLoadImagePanicIsNotRetried(t *testing.T) {
	t.Parallel()
	f := newFixture(t, func(c *debug.Config) {
		c.Images = loaderFunc(func(context.Context, io.Reader, string) ([]string, error) { panic("planted") })
	})
	err := uploadImage(t.Context(), f.client(), []byte("archive"))
	if status.Code(err) != codes.Unknown || !strings.Contains(err.Error(), "planted") {
		t.Errorf("LoadImage() = %v, want Unknown with the panic value", err)
	}
	if got := f.actors.Stats().Kinds["image-load"]; got.Failures != 1 || got.Restarts != 0 || got.Live != 0 {
		t.Errorf("actor stats = %+v, want 1 failure, no restart and no live actor", got)
	}
}
