package image

import (
	"context"
	"errors"

	"github.com/containerd/errdefs"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// Reasons for the errors returned by [Loader.Load].
const (
	// ReasonInvalid means that the archive contains no usable image.
	ReasonInvalid = "IMAGE_INVALID"
	// ReasonTooLarge means that the archive exceeds the size limit.
	ReasonTooLarge = "IMAGE_TOO_LARGE"
	// ReasonPlatform means that no image matches the node's platform.
	ReasonPlatform = "IMAGE_PLATFORM"
	// ReasonStore means that containerd failed or is unreachable.
	ReasonStore = "IMAGE_STORE_FAILED"
)

const formatHint = "use the unmodified output of `docker save NAME:TAG` or `ctr image export`"

func invalidError(format string, args ...any) error {
	return errs.New(codes.InvalidArgument, ReasonInvalid, format, args...).WithHint(formatHint)
}

func tooLargeError(format string, args ...any) error {
	return errs.New(codes.ResourceExhausted, ReasonTooLarge, format, args...).
		WithHint("load fewer or smaller images at a time")
}

// wrapStoreError adds a code, reason and hint to a containerd error.
func wrapStoreError(err error) error {
	var known *errs.Error
	switch {
	case err == nil || errors.As(err, &known):
		return err
	case errdefs.IsUnavailable(err):
		return errs.New(codes.Unavailable, ReasonStore, "containerd unreachable: %w", err).
			WithHint("check that containerd is running at the address in the node configuration")
	case errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded):
		return err
	}
	return errs.New(codes.Internal, ReasonStore, "store image in containerd: %w", err).
		WithHint("check containerd's log and the free disk space on the node")
}
