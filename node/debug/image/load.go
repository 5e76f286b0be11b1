package image

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/containerd/containerd/v2/client"
	"github.com/containerd/containerd/v2/core/images"
	"github.com/containerd/containerd/v2/core/images/archive"
	"github.com/containerd/containerd/v2/core/leases"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/errdefs"
	"github.com/containerd/platforms"
	"github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
)

const (
	// DefaultNamespace is the containerd namespace that Kubernetes uses.
	DefaultNamespace = "k8s.io"
	// DefaultMaxBytes is the default for Options.MaxBytes.
	DefaultMaxBytes = 32 << 30
	// leaseTTL is how long containerd keeps the content of a load that crashed.
	leaseTTL = 24 * time.Hour
	// cleanupTimeout bounds the cleanup after a load, and connectTimeout the first
	// call to containerd.
	cleanupTimeout = time.Minute
	connectTimeout = 10 * time.Second
)

// Loader imports images into containerd. It is safe for concurrent use.
type Loader struct {
	// Address is the daemon's socket.
	Address string
	// Docker is the socket of a Docker daemon that also receives the images if the
	// socket exists. It may be empty.
	Docker string
	// DockerOnly keeps no copy in containerd, which then only verifies the archive.
	DockerOnly bool
	// CheckDaemon, if set, must accept the daemon before anything is stored in it.
	CheckDaemon func(context.Context, *client.Client) error
}

// Options configures a load. The zero value uses the defaults.
type Options struct {
	// Namespace is the containerd namespace. The default is DefaultNamespace.
	Namespace string
	// Name replaces the names of the archive's only image. Without it, an image that
	// has no name is called localhost/import-DIGEST:TAG.
	Name string
	// MaxBytes limits both the archive's content and, separately, the uncompressed
	// layers. The default is DefaultMaxBytes.
	MaxBytes int64
}

// Result describes a successful load.
type Result struct {
	// Images holds the fully qualified references.
	Images []string
	// Bytes is the size of the archive before decompression.
	Bytes int64
}

// Load imports the images in the archive r. Errors have one of this package's
// reasons, or come from r or ctx. Load waits for any pending Read, so r must
// unblock when ctx is done.
func (l Loader) Load(ctx context.Context, r io.Reader, o Options) (result Result, err error) {
	o.Namespace = cmp.Or(o.Namespace, DefaultNamespace)
	o.MaxBytes = cmp.Or(o.MaxBytes, DefaultMaxBytes)
	o.Name, err = normalizeName(o.Name)
	if err != nil {
		return Result{}, err
	}
	c, err := client.New(l.Address)
	if err != nil {
		return Result{}, wrapStoreError(err)
	}
	defer c.Close()
	ctx = namespaces.WithNamespace(ctx, o.Namespace)
	lease, err := newLease(ctx, c, l.Address)
	if err != nil {
		return Result{}, wrapStoreError(err)
	}
	ctx = leases.WithLease(ctx, lease.ID)
	s := &store{Store: c.ContentStore(), prefix: "trivet-" + lease.ID + "-", refs: map[string]bool{}}
	defer func() {
		// Clean up even if ctx is canceled.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
		defer cancel()
		cleanupErr := errors.Join(s.abort(ctx), c.LeasesService().Delete(ctx, lease, leases.SynchronousDelete))
		if err == nil && cleanupErr != nil {
			err = wrapStoreError(fmt.Errorf("clean up after loading: %w", cleanupErr))
		}
	}()

	if l.CheckDaemon != nil {
		if err := l.CheckDaemon(ctx, c); err != nil {
			return Result{}, wrapStoreError(err)
		}
	}
	in := &countingReader{r: r}
	index, err := ingest(ctx, s, in, o)
	if err != nil {
		return Result{}, wrapStoreError(err)
	}
	check := checker{
		store: s, remaining: o.MaxBytes, max: o.MaxBytes,
		manifests: map[digest.Digest]bool{}, layers: map[digest.Digest]digest.Digest{},
	}
	all, err := check.check(ctx, index)
	if err != nil {
		return Result{}, wrapStoreError(err)
	}
	named, err := nameImages(all, o.Name)
	if err == nil {
		err = l.install(ctx, c, s, named)
	}
	if err != nil {
		return Result{}, wrapStoreError(err)
	}
	result.Bytes = in.n
	for _, f := range named {
		result.Images = append(result.Images, f.name)
	}
	return result, nil
}

// install makes verified images available to the container runtimes.
func (l Loader) install(ctx context.Context, c *client.Client, s *store, all []verifiedImage) error {
	if err := l.copyToDocker(ctx, s, all); err != nil || l.DockerOnly {
		return err
	}
	return tagImages(ctx, c.ImageService(), all)
}

// newLease creates the lease that protects content until the images are tagged.
func newLease(ctx context.Context, c *client.Client, address string) (leases.Lease, error) {
	connectCtx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	// Dial first to fail fast: the containerd client waits for an absent daemon.
	var d net.Dialer
	conn, err := d.DialContext(connectCtx, "unix", address)
	if err == nil {
		conn.Close()
		var lease leases.Lease
		lease, err = c.LeasesService().Create(connectCtx, leases.WithRandomID(), leases.WithExpiration(leaseTTL))
		if err == nil {
			return lease, nil
		}
	}
	if ctx.Err() != nil {
		return leases.Lease{}, ctx.Err()
	}
	return leases.Lease{}, fmt.Errorf("%w: %w", errdefs.ErrUnavailable, err)
}

// ingest writes the archive's blobs to the store and returns its index.
func ingest(ctx context.Context, s *store, in *countingReader, o Options) (ocispec.Descriptor, error) {
	none := ocispec.Descriptor{}
	files, err := decompress(in)
	if err != nil {
		return none, errors.Join(in.err, err)
	}
	defer files.close()
	var index ocispec.Descriptor
	sanitizeErr := pipe(
		func(w io.Writer) error { return sanitize(w, files, o.MaxBytes) },
		func(r io.Reader) { index, err = archive.ImportIndex(ctx, s, r) })
	switch {
	case in.err != nil:
		return none, fmt.Errorf("read archive: %w", in.err)
	case sanitizeErr != nil && !errors.Is(sanitizeErr, errConsumerDone):
		return none, sanitizeErr
	case err != nil && !isStoreError(err):
		return none, invalidError("archive contains no readable image: %w", err)
	case err != nil:
		return none, err
	}
	return index, nil
}

// pipe streams the output of produce to consume, waits for both, and returns the
// error from produce. A panic in either surfaces on the calling goroutine.
func pipe(produce func(io.Writer) error, consume func(io.Reader)) error {
	r, w := io.Pipe()
	var err, producerPanic error
	var wg sync.WaitGroup
	wg.Go(func() {
		producerPanic = actor.Catch(func() { err = produce(w) })
		w.CloseWithError(cmp.Or(producerPanic, err))
	})
	consumerPanic := actor.Catch(func() { consume(r) })
	r.CloseWithError(errConsumerDone)
	wg.Wait()
	if panicked := cmp.Or(producerPanic, consumerPanic); panicked != nil {
		panic(panicked)
	}
	return err
}

// errConsumerDone stops the producer of a pipe.
var errConsumerDone = errors.New("pipe consumer has finished")

// isStoreError reports whether err comes from the store rather than from malformed
// content.
func isStoreError(err error) bool {
	var known *errs.Error
	return errors.As(err, &known) || errdefs.IsUnavailable(err) || errdefs.IsResourceExhausted(err) || errdefs.IsInternal(err) ||
		errdefs.IsUnknown(err) || errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) ||
		errdefs.IsCanceled(err) || errdefs.IsDeadlineExceeded(err)
}

// tagImages creates or updates the image records, rolling back on failure.
func tagImages(ctx context.Context, is images.Store, all []verifiedImage) (err error) {
	var undo []func(context.Context) error
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
		defer cancel()
		for _, f := range slices.Backward(undo) {
			err = errors.Join(err, f(ctx))
		}
	}()
	for _, f := range all {
		next := images.Image{Name: f.name, Target: f.target}
		before, err := is.Get(ctx, f.name)
		switch {
		case errdefs.IsNotFound(err):
			_, err = is.Create(ctx, next)
			undo = append(undo, func(ctx context.Context) error {
				if err := is.Delete(ctx, f.name); !errdefs.IsNotFound(err) {
					return err
				}
				return nil
			})
		case err == nil:
			_, err = is.Update(ctx, next, "target")
			undo = append(undo, func(ctx context.Context) error {
				_, err := is.Update(ctx, before, "target")
				return err
			})
		}
		if err != nil {
			return fmt.Errorf("tag image %s: %w", f.name, err)
		}
	}
	undo = nil
	return nil
}

func platformError(otherPlatforms []string) error {
	slices.Sort(otherPlatforms)
	return errs.Errorf(codes.FailedPrecondition, "archive has no image for %s, only for %s",
		platforms.DefaultString(), strings.Join(slices.Compact(otherPlatforms), ", ")).
		WithHint("build or save the image for the node's platform: docker build --platform, ctr image export --platform")
}
