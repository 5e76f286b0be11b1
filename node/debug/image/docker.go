package image

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"sync"

	"github.com/containerd/containerd/v2/core/images/archive"
	"github.com/containerd/platforms"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
)

// copyToDocker loads verified images into Docker, which keeps its own image store.
// It does nothing on a machine without Docker, unless the images go nowhere else.
func (l Loader) copyToDocker(ctx context.Context, s *store, all []verifiedImage) error {
	if _, err := os.Stat(l.Docker); errors.Is(err, os.ErrNotExist) && !l.DockerOnly {
		return nil
	}
	opts := []archive.ExportOpt{archive.WithPlatform(platforms.Default())}
	for _, f := range all {
		f.manifest.Annotations, f.manifest.Data = nil, nil
		opts = append(opts, archive.WithManifest(f.manifest, f.name))
	}
	r, w := io.Pipe()
	var exporting sync.WaitGroup
	exporting.Go(func() {
		w.CloseWithError(panics.Try(func() error { return archive.Export(ctx, s, w, opts...) })) // which fails the request
	})
	defer exporting.Wait()
	defer r.Close()
	if err := postArchive(ctx, l.Docker, r); err != nil {
		return errs.Errorf(codes.Internal, "load image into Docker: %w", err).
			WithHint("check the Docker daemon at %s, or remove moby from containerd.namespaces in the node configuration", l.Docker)
	}
	return nil
}

// postArchive does the work of "docker load".
func postArchive(ctx context.Context, socket string, r io.Reader) error {
	client := http.Client{Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", socket)
		},
	}}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://docker/images/load?quiet=1", io.NopCloser(r))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/x-tar")
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	// Docker reports most failures in the body of a successful response.
	for messages := json.NewDecoder(io.LimitReader(resp.Body, maxDocument)); ; {
		var m struct {
			Message     string
			ErrorDetail struct{ Message string }
		}
		switch err := messages.Decode(&m); {
		case resp.StatusCode != http.StatusOK:
			return fmt.Errorf("%s: %s", resp.Status, m.Message)
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		case m.ErrorDetail.Message != "":
			return errors.New(m.ErrorDetail.Message)
		}
	}
}
