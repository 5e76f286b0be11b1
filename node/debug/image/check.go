package image

import (
	"archive/tar"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/containerd/containerd/v2/core/content"
	"github.com/containerd/containerd/v2/core/images"
	"github.com/containerd/containerd/v2/pkg/labels"
	"github.com/containerd/platforms"
	"github.com/distribution/reference"
	"github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
)

// maxChildren is how many parts a document may name: platforms of an index, layers of
// a manifest.
const maxChildren = 1000

// found is an image that can be used here.
type found struct {
	// name is empty for one that the archive does not name.
	name   string
	target ocispec.Descriptor
	// manifest is the one for this machine.
	manifest ocispec.Descriptor
	bytes    int64
}

// checker goes from the archive's index to the layers, and finds out whether everything
// is there and is what it is said to be. Each part it accepts is tied to the one above,
// so that containerd keeps it for as long as the image.
type checker struct {
	store *store
	// left is how many bytes layers may still expand to.
	left, max int64
	// manifests that were accepted, with their size, and layers with what they expand to.
	manifests map[digest.Digest]int64
	layers    map[digest.Digest]digest.Digest
	// others are platforms that are not this machine's.
	others []string
}

// check returns the images for this machine.
func (c *checker) check(ctx context.Context, index ocispec.Descriptor) ([]found, error) {
	var out []found
	var doc ocispec.Index
	if err := c.store.document(ctx, index, &doc); err != nil {
		return nil, err
	}
	if len(doc.Manifests) == 0 || len(doc.Manifests) > maxChildren {
		return nil, refuse("the archive's index names %d images", len(doc.Manifests))
	}
	for _, desc := range doc.Manifests {
		name, err := nameOf(desc)
		if err != nil {
			return nil, err
		}
		manifest, size, err := c.resolve(ctx, desc)
		if err != nil {
			return nil, err
		}
		if manifest.Digest != "" {
			desc.Data = nil
			out = append(out, found{name: name, target: desc, manifest: manifest, bytes: size})
		}
	}
	if len(out) == 0 {
		return nil, wrongPlatform(c.others)
	}
	return out, nil
}

// nameOf returns the whole reference of an image, "" if it has none.
func nameOf(desc ocispec.Descriptor) (string, error) {
	name := desc.Annotations[images.AnnotationImageName]
	if name == "" {
		// It may be the tag alone, which names nothing.
		if name = desc.Annotations[ocispec.AnnotationRefName]; !strings.ContainsAny(name, "/:") {
			return "", nil
		}
	}
	ref, err := reference.ParseDockerRef(name)
	if err != nil {
		return "", refuse("%.128q is no name of an image: %w", name, err)
	}
	return ref.String(), nil
}

// resolve returns the manifest for this machine, which is desc or one that the index
// desc names, and the size of the image; nothing if it is for other machines.
func (c *checker) resolve(ctx context.Context, desc ocispec.Descriptor) (ocispec.Descriptor, int64, error) {
	none := ocispec.Descriptor{}
	if !images.IsIndexType(desc.MediaType) {
		size, err := c.manifest(ctx, desc)
		if err != nil || size == 0 {
			return none, 0, err
		}
		return desc, size, nil
	}
	var doc ocispec.Index
	if err := c.store.document(ctx, desc, &doc); err != nil {
		return none, 0, err
	}
	if len(doc.Manifests) > maxChildren {
		return none, 0, refuse("%s names %d images", desc.Digest, len(doc.Manifests))
	}
	for _, m := range doc.Manifests {
		if images.IsIndexType(m.MediaType) {
			return none, 0, refuse("%s is an index of indexes of indexes", desc.Digest)
		}
		// Those for others need not be in the archive.
		if m.Platform != nil && !platforms.Default().Match(*m.Platform) {
			c.others = append(c.others, platforms.Format(*m.Platform))
			continue
		}
		size, err := c.manifest(ctx, m)
		if err != nil {
			return none, 0, err
		}
		if size != 0 {
			return m, size, c.tie(ctx, desc, m)
		}
	}
	return none, 0, nil
}

// manifest checks one image and returns its size, 0 if it is for other machines.
func (c *checker) manifest(ctx context.Context, desc ocispec.Descriptor) (int64, error) {
	if size, done := c.manifests[desc.Digest]; done {
		return size, nil
	}
	if !images.IsManifestType(desc.MediaType) {
		return 0, refuse("%s is of the type %.64q, which is no image", desc.Digest, desc.MediaType)
	}
	var doc ocispec.Manifest
	if err := c.store.document(ctx, desc, &doc); err != nil {
		return 0, err
	}
	var config ocispec.Image
	if !images.IsConfigType(doc.Config.MediaType) || len(doc.Layers) > maxChildren {
		return 0, refuse("%s is no manifest of an image", desc.Digest)
	}
	if err := c.store.document(ctx, doc.Config, &config); err != nil {
		return 0, err
	}
	c.manifests[desc.Digest] = 0
	if !platforms.Default().Match(config.Platform) {
		c.others = append(c.others, platforms.Format(config.Platform))
		return 0, nil
	}
	if len(doc.Layers) != len(config.RootFS.DiffIDs) {
		return 0, refuse("%s has %d layers, its configuration says %d", desc.Digest, len(doc.Layers), len(config.RootFS.DiffIDs))
	}
	size := desc.Size + doc.Config.Size
	for i, layer := range doc.Layers {
		if err := c.layer(ctx, layer, config.RootFS.DiffIDs[i]); err != nil {
			return 0, err
		}
		size += layer.Size
	}
	if err := c.tie(ctx, desc, append([]ocispec.Descriptor{doc.Config}, doc.Layers...)...); err != nil {
		return 0, err
	}
	c.manifests[desc.Digest] = size
	return size, nil
}

// tie makes the parts live as long as the whole.
func (c *checker) tie(ctx context.Context, whole ocispec.Descriptor, parts ...ocispec.Descriptor) error {
	children := func(context.Context, ocispec.Descriptor) ([]ocispec.Descriptor, error) { return parts, nil }
	_, err := images.SetChildrenLabels(c.store, children)(ctx, whole)
	return err
}

// layer finds out whether a layer is there, and expands to what the image's
// configuration says.
func (c *checker) layer(ctx context.Context, desc ocispec.Descriptor, want digest.Digest) error {
	if !images.IsLayerType(desc.MediaType) {
		return refuse("%s is of the type %.64q, which is no layer", desc.Digest, desc.MediaType)
	}
	if err := c.store.describes(ctx, desc); err != nil {
		return err
	}
	got, done := c.layers[desc.Digest]
	if !done {
		var err error
		if got, err = c.expand(ctx, desc); err != nil {
			return err
		}
		c.layers[desc.Digest] = got
	}
	if got != want {
		return refuse("layer %s is not the one that the image's configuration names: it expands to %s, not to %.128s", desc.Digest, got, want)
	}
	return nil
}

// expand returns the digest of a layer without its compression.
func (c *checker) expand(ctx context.Context, desc ocispec.Descriptor) (digest.Digest, error) {
	// One that was unpacked before was checked then, by containerd.
	if info, err := c.store.Info(ctx, desc.Digest); err == nil && info.Labels[labels.LabelUncompressed] != "" {
		return digest.Digest(info.Labels[labels.LabelUncompressed]), nil
	}
	blob, err := c.store.ReaderAt(ctx, desc)
	if err != nil {
		return "", err
	}
	defer blob.Close()
	begin := make([]byte, len(magicZstd))
	if _, err := blob.ReadAt(begin, 0); err != nil && !errors.Is(err, io.EOF) {
		return "", fmt.Errorf("read layer %s: %w", desc.Digest, err)
	}
	if !isCompressed(begin) {
		// It was compared with its digest as it came. This goes from header to header.
		err := c.spend(io.NewSectionReader(blob, 0, desc.Size))
		if err != nil && !isStoreError(err) {
			err = damaged(err)
		}
		if err != nil {
			return "", fmt.Errorf("layer %s: %w", desc.Digest, err)
		}
		return desc.Digest, nil
	}
	in := &input{r: content.NewReader(blob)}
	stream, err := expand(in)
	if err != nil {
		return "", err
	}
	defer stream.close()
	sum := digest.Canonical.Digester()
	err = c.spend(io.TeeReader(&capped{stream, c.left, c.full()}, sum.Hash()))
	switch {
	case in.err != nil:
		return "", fmt.Errorf("read layer %s: %w", desc.Digest, in.err)
	case err != nil:
		return "", fmt.Errorf("layer %s: %w", desc.Digest, damaged(err))
	}
	return sum.Digest(), nil
}

// spend reads a layer to its end, and takes what its files have on a disk from what is
// left: sparse ones may be far larger than the layer.
func (c *checker) spend(layer io.Reader) error {
	left := c.left
	for r := tar.NewReader(layer); ; {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return err
		}
		if left -= h.Size; left < 0 {
			return c.full()
		}
	}
	c.left = left
	_, err := io.Copy(io.Discard, layer) // what fills up its last block belongs to it
	return err
}

func (c *checker) full() error {
	return tooLarge("the images' layers expand to more than %d MiB", c.max>>20)
}

// capped fails where more comes than may.
type capped struct {
	r    io.Reader
	left int64
	full error
}

func (c *capped) Read(p []byte) (int, error) {
	n, err := c.r.Read(p)
	if c.left -= int64(n); c.left < 0 {
		return n, c.full
	}
	return n, err
}
