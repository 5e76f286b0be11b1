package image

import (
	"fmt"
	"slices"

	"github.com/distribution/reference"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// normalizeName returns the fully qualified form of a name that a user has chosen.
func normalizeName(name string) (string, error) {
	if name == "" {
		return "", nil
	}
	ref, err := reference.ParseDockerRef(name)
	if _, tagged := ref.(reference.Tagged); err != nil || !tagged {
		return "", errs.Errorf(codes.InvalidArgument, "invalid image name %.128q", name).
			WithHint("use a lower-case NAME:TAG, such as web:1")
	}
	return ref.String(), nil
}

// nameImages gives every image a name, without which containerd would delete it.
func nameImages(all []verifiedImage, name string) ([]verifiedImage, error) {
	if name != "" {
		if slices.ContainsFunc(all, func(f verifiedImage) bool { return f.manifest.Digest != all[0].manifest.Digest }) {
			return nil, errs.Errorf(codes.InvalidArgument, "archive has several images, which cannot all be named %s", name).
				WithHint("omit --tag, or save one image at a time")
		}
		all[0].name = name
		return all[:1], nil
	}
	for i, f := range all {
		if f.name != "" {
			continue
		}
		tag := f.target.Annotations[ocispec.AnnotationRefName]
		if tag == "" || reference.TagRegexp.FindString(tag) != tag {
			tag = "untagged" // Kubernetes would try to pull "latest"
		}
		all[i].name = fmt.Sprintf("localhost/import-%.12s:%s", f.target.Digest.Encoded(), tag)
	}
	return all, nil
}
