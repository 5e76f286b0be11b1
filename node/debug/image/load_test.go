package image

import (
	"bytes"
	"testing"

	"github.com/containerd/containerd/v2/core/images"
	"github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"

	"trivet/internal/errs"
	"trivet/test/kit/errtest"
)

func TestContainerdUnreachable(t *testing.T) {
	t.Parallel()
	_, err := Loader{Address: t.TempDir() + "/c.sock"}.Load(t.Context(), bytes.NewReader(nil), "")
	if e := errs.From(err); e == nil || !errtest.Is(e, "UNAVAILABLE: containerd unreachable") || e.Hint == "" {
		t.Errorf("Load() = %+v, want UNAVAILABLE: containerd unreachable with a hint", e)
	}
}

func TestTooManyFiles(t *testing.T) {
	t.Parallel()
	s := &store{refs: make([]string, maxWrites)}
	if _, err := s.Writer(t.Context()); !errtest.Is(wrapFormatError(err), "INVALID_ARGUMENT: more than 10000 files") {
		t.Errorf("Writer() = %v, want too many files", err)
	}
}

func TestNameHasOwnDigest(t *testing.T) {
	t.Parallel()
	own, other := digest.FromString("own"), digest.FromString("other")
	for _, key := range []string{images.AnnotationImageName, ocispec.AnnotationRefName} {
		for _, repository := range []string{"pause", "pause:3.10"} {
			named := func(d digest.Digest) (string, error) {
				return imageName(ocispec.Descriptor{Digest: own, Annotations: map[string]string{key: repository + "@" + d.String()}})
			}
			if got, err := named(own); err != nil || got != "docker.io/library/pause@"+own.String() {
				t.Errorf("%s of %s with its own digest = %q, %v", key, repository, got, err)
			}
			if got, err := named(other); !errtest.Is(err, "INVALID_ARGUMENT: but its digest is "+own.String()) {
				t.Errorf("%s of %s with another digest = %q, %v; want a refusal", key, repository, got, err)
			}
			if got, err := normalizeName(repository + "@" + other.String()); err == nil {
				t.Errorf("--tag with a digest = %q, want a refusal", got)
			}
		}
	}
}
