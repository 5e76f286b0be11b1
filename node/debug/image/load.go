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
	// DefaultNamespace is where Kubernetes finds images.
	DefaultNamespace = "k8s.io"
	// DefaultMaxBytes is how large what an archive brings may be.
	DefaultMaxBytes = 32 << 30
	// leaseFor is when containerd throws away what a load has left that could not
	// clean up, because the node died for example.
	leaseFor = 24 * time.Hour
	// cleanTimeout bounds the end of a load, and answerTimeout the wait for a daemon
	// that may not be there.
	cleanTimeout  = time.Minute
	answerTimeout = 10 * time.Second
	// progressEvery is the time between two reports.
	progressEvery = 100 * time.Millisecond
)

// Loader loads images into a containerd.
type Loader struct {
	// Address is the daemon's socket.
	Address string
}

// Options of a load. The zero value is useful.
type Options struct {
	// Namespace is containerd's; "" means DefaultNamespace.
	Namespace string
	// Unpack makes the images ready to run, with Snapshotter or containerd's own
	// choice. Without it that is done when they are first run.
	Unpack      bool
	Snapshotter string
	// MaxBytes bounds the files of the archive, and once more what the layers expand
	// to; 0 means DefaultMaxBytes.
	MaxBytes int64
	// Progress is told how many bytes of the archive have been read, ten times a second
	// at most, and once at its end; it may be nil. It holds up the load.
	Progress func(read int64)
}

// Result says what was loaded.
type Result struct {
	Images []Image
	// Bytes is the size of the archive as it came.
	Bytes int64
}

// Image is one that was loaded.
type Image struct {
	// Name is the whole reference, Digest that of what it names.
	Name, Digest string
	// Bytes is the size of the image in containerd's store.
	Bytes int64
}

// Load reads an archive to its end and keeps the images in it. Its errors have the
// reasons of this package, or are those of r and ctx.
func (l Loader) Load(ctx context.Context, r io.Reader, o Options) (result Result, err error) {
	o.Namespace = cmp.Or(o.Namespace, DefaultNamespace)
	o.MaxBytes = cmp.Or(o.MaxBytes, DefaultMaxBytes)
	c, err := client.New(l.Address)
	if err != nil {
		return Result{}, explain(err)
	}
	defer c.Close()
	ctx = namespaces.WithNamespace(ctx, o.Namespace)
	lease, err := newLease(ctx, c, l.Address)
	if err != nil {
		return Result{}, explain(err)
	}
	ctx = leases.WithLease(ctx, lease.ID)
	s := &store{Store: c.ContentStore(), prefix: "trivet-" + lease.ID + "-", refs: map[string]bool{}}
	defer func() {
		// Also when ctx has ended.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanTimeout)
		defer cancel()
		cleaned := errors.Join(s.abort(ctx), c.LeasesService().Delete(ctx, lease, leases.SynchronousDelete))
		if err == nil && cleaned != nil {
			err = explain(fmt.Errorf("clean up after loading: %w", cleaned))
		}
	}()

	in := &input{r: r}
	index, err := ingest(ctx, s, in, o)
	if err != nil {
		return Result{}, explain(err)
	}
	check := checker{
		store: s, left: o.MaxBytes, max: o.MaxBytes,
		manifests: map[digest.Digest]int64{}, layers: map[digest.Digest]digest.Digest{},
	}
	all, err := check.check(ctx, index)
	if err != nil {
		return Result{}, explain(err)
	}
	named := slices.DeleteFunc(all, func(f found) bool { return f.name == "" })
	if len(named) == 0 {
		return Result{}, errs.New(codes.InvalidArgument, ReasonInvalid, "the archive does not say what its images are called").
			WithHint("save them by name and tag, not by id: docker save NAME:TAG")
	}
	if o.Unpack {
		if err := unpack(ctx, c, named, o.Snapshotter); err != nil {
			return Result{}, explain(err)
		}
	}
	if err := publish(ctx, c.ImageService(), named); err != nil {
		return Result{}, explain(err)
	}
	result.Bytes = in.n
	for _, f := range named {
		result.Images = append(result.Images, Image{Name: f.name, Digest: f.target.Digest.String(), Bytes: f.bytes})
	}
	return result, nil
}

// newLease makes what holds everything until there are images.
func newLease(ctx context.Context, c *client.Client, address string) (leases.Lease, error) {
	answer, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	// The client waits for a daemon that is not there.
	var d net.Dialer
	conn, err := d.DialContext(answer, "unix", address)
	if err == nil {
		conn.Close()
		var lease leases.Lease
		lease, err = c.LeasesService().Create(answer, leases.WithRandomID(), leases.WithExpiration(leaseFor))
		if err == nil {
			return lease, nil
		}
	}
	if ctx.Err() != nil {
		return leases.Lease{}, ctx.Err()
	}
	return leases.Lease{}, fmt.Errorf("%w: %w", errdefs.ErrUnavailable, err)
}

// ingest brings the archive's files into the store and returns its index.
func ingest(ctx context.Context, s *store, in *input, o Options) (ocispec.Descriptor, error) {
	none := ocispec.Descriptor{}
	in.r = &reporter{r: in.r, tell: o.Progress}
	files, err := expand(in)
	if err != nil {
		return none, errors.Join(in.err, err)
	}
	defer files.close()
	var index ocispec.Descriptor
	refused := pipe(
		func(w io.Writer) error { return sift(w, files, o.MaxBytes) },
		func(r io.Reader) { index, err = archive.ImportIndex(ctx, s, r) })
	switch {
	case in.err != nil:
		return none, fmt.Errorf("read the archive: %w", in.err)
	case refused != nil && !errors.Is(refused, errTaken):
		return none, refused
	case err != nil && !isStoreError(err):
		return none, refuse("the archive holds no image that can be read: %w", err)
	case err != nil:
		return none, err
	}
	if o.Progress != nil {
		o.Progress(in.n)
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
	r.CloseWithError(errTaken)
	wg.Wait()
	if panicked := cmp.Or(producerPanic, consumerPanic); panicked != nil {
		panic(panicked)
	}
	return err
}

// errTaken ends the copying of an archive that is of no further interest.
var errTaken = errors.New("the archive is no longer read")

// isStoreError tells the store's errors from those about what is in the archive.
func isStoreError(err error) bool {
	var known *errs.Error
	return errors.As(err, &known) || errdefs.IsUnavailable(err) || errdefs.IsResourceExhausted(err) || errdefs.IsInternal(err) ||
		errdefs.IsUnknown(err) || errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) ||
		errdefs.IsCanceled(err) || errdefs.IsDeadlineExceeded(err)
}

func unpack(ctx context.Context, c *client.Client, all []found, snapshotter string) error {
	for _, f := range all {
		// The manifest alone: everything else in the index is for others.
		i := client.NewImage(c, images.Image{Name: f.name, Target: f.manifest})
		if err := i.Unpack(ctx, snapshotter); err != nil {
			return fmt.Errorf("unpack %s: %w", f.name, err)
		}
	}
	return nil
}

// publish names the images, all of them or none.
func publish(ctx context.Context, is images.Store, all []found) (err error) {
	var undo []func(context.Context) error
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanTimeout)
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
			return fmt.Errorf("name image %s: %w", f.name, err)
		}
	}
	undo = nil
	return nil
}

func wrongPlatform(others []string) error {
	slices.Sort(others)
	return errs.New(codes.FailedPrecondition, ReasonPlatform, "the archive has nothing for %s, only for %s",
		platforms.DefaultString(), strings.Join(slices.Compact(others), ", ")).
		WithHint("build or save the image for the node's platform: docker build --platform, ctr image export --platform")
}

// reporter tells how much was read.
type reporter struct {
	r    io.Reader
	tell func(int64)
	n    int64
	last time.Time
}

func (p *reporter) Read(buf []byte) (int, error) {
	n, err := p.r.Read(buf)
	p.n += int64(n)
	if now := time.Now(); p.tell != nil && now.Sub(p.last) >= progressEvery {
		p.last = now
		p.tell(p.n)
	}
	return n, err
}
