package image

import (
	"context"
	"encoding/json"
	"errors"
	"sync"

	"github.com/containerd/containerd/v2/core/content"
	"github.com/containerd/containerd/v2/core/images"
	"github.com/containerd/errdefs"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
)

// store is containerd's store of blobs as one load sees it: what is being written has
// names of its own, and documents are small.
type store struct {
	content.Store
	// prefix is that of the load.
	prefix string

	mu   sync.Mutex
	refs map[string]bool // guarded by mu; begun
}

// Writer implements content.Ingester. Another load may write a file of the same name;
// neither is to wait for the other, nor to go on with its half.
func (s *store) Writer(ctx context.Context, opts ...content.WriterOpt) (content.Writer, error) {
	return s.Store.Writer(ctx, append(opts, func(o *content.WriterOpts) error {
		o.Ref = s.prefix + o.Ref
		s.mu.Lock()
		defer s.mu.Unlock()
		s.refs[o.Ref] = true
		return nil
	})...)
}

// abort ends what was not finished.
func (s *store) abort(ctx context.Context) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	var problems []error
	for ref := range s.refs {
		if err := s.Abort(ctx, ref); err != nil && !errdefs.IsNotFound(err) {
			problems = append(problems, err)
		}
	}
	return errors.Join(problems...)
}

// ReaderAt implements content.Provider. Whoever names a document's type reads it as a
// whole.
func (s *store) ReaderAt(ctx context.Context, desc ocispec.Descriptor) (content.ReaderAt, error) {
	r, err := s.Store.ReaderAt(ctx, desc)
	if err != nil {
		return nil, err
	}
	if desc.MediaType != "" && !images.IsLayerType(desc.MediaType) && r.Size() > maxDocument {
		r.Close()
		return nil, refuse("%s (%s) has more than %d MiB", desc.Digest, desc.MediaType, maxDocument>>20)
	}
	return r, nil
}

// document reads one, and refuses it if it is not there or not as it is described.
func (s *store) document(ctx context.Context, desc ocispec.Descriptor, v any) error {
	desc.Data = nil // the archive could say anything there
	if err := s.describes(ctx, desc); err != nil {
		return err
	}
	raw, err := content.ReadBlob(ctx, s, desc)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(raw, v); err != nil {
		return refuse("%s (%s) cannot be read: %w", desc.Digest, desc.MediaType, err)
	}
	return nil
}

// describes tells whether the blob is there, with the size that the descriptor says.
func (s *store) describes(ctx context.Context, desc ocispec.Descriptor) error {
	if err := desc.Digest.Validate(); err != nil {
		return refuse("%.128q is no digest: %w", desc.Digest, err)
	}
	info, err := s.Info(ctx, desc.Digest)
	switch {
	case errdefs.IsNotFound(err):
		return refuse("the archive lacks %s (%s)", desc.Digest, desc.MediaType)
	case err != nil:
		return err
	case info.Size != desc.Size:
		return refuse("%s has %d bytes, not the %d that the archive says", desc.Digest, info.Size, desc.Size)
	}
	return nil
}
