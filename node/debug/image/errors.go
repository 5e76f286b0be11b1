package image

import (
	"context"
	"errors"
	"io"

	"github.com/containerd/errdefs"
	"github.com/klauspost/compress/zstd"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

const formatHint = "use the unmodified output of `docker save NAME:TAG` or `ctr image export`"

func invalidError(format string, args ...any) error {
	return errs.Errorf(codes.InvalidArgument, format, args...).WithHint(formatHint)
}

// wrapFormatError converts a tar or decompression error into an error for the user. It
// passes on the errors of the store.
func wrapFormatError(err error) error {
	switch {
	case err == nil || isStoreError(err):
		return err
	case errors.Is(err, io.ErrUnexpectedEOF):
		return invalidError("archive is truncated")
	case errors.Is(err, zstd.ErrWindowSizeExceeded), errors.Is(err, zstd.ErrDecoderSizeExceeded):
		return invalidError("archive's compression window exceeds %d MiB", maxWindow>>20)
	}
	return invalidError("not an image archive: %w", err)
}

// wrapStoreError adds a code, reason and hint to a containerd error.
func wrapStoreError(err error) error {
	var known *errs.Error
	switch {
	case err == nil || errors.As(err, &known):
		return err
	case errdefs.IsUnavailable(err):
		return errs.Errorf(codes.Unavailable, "containerd unreachable: %w", err).
			WithHint("check that containerd is running at the address in the node configuration")
	case errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded):
		return err
	}
	return errs.Errorf(codes.Internal, "store image in containerd: %w", err).
		WithHint("check containerd's log and the free disk space on the node")
}
