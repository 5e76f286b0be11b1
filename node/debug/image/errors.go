package image

import (
	"context"
	"errors"

	"github.com/containerd/errdefs"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// Reasons of the errors that Load returns.
const (
	// ReasonInvalid: the archive holds no image that can be used.
	ReasonInvalid = "IMAGE_INVALID"
	// ReasonTooLarge: the archive is larger than it may be.
	ReasonTooLarge = "IMAGE_TOO_LARGE"
	// ReasonPlatform: the image is for other machines.
	ReasonPlatform = "IMAGE_PLATFORM"
	// ReasonStore: containerd did not take it.
	ReasonStore = "IMAGE_STORE_FAILED"
)

const hintForms = "load what `docker save NAME:TAG` or `ctr image export` writes, whole and unchanged"

func refuse(format string, args ...any) error {
	return errs.New(codes.InvalidArgument, ReasonInvalid, format, args...).WithHint(hintForms)
}

func tooLarge(format string, args ...any) error {
	return errs.New(codes.ResourceExhausted, ReasonTooLarge, format, args...).
		WithHint("load fewer images at once, or raise the limit on the node")
}

// explain makes an error of containerd's one that says whose fault it is.
func explain(err error) error {
	var known *errs.Error
	switch {
	case err == nil || errors.As(err, &known):
		return err
	case errdefs.IsUnavailable(err):
		return errs.New(codes.Unavailable, ReasonStore, "containerd unreachable: %w", err).
			WithHint("see whether it runs on the node, and at the address that the node's configuration has")
	case errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded):
		return err
	}
	return errs.New(codes.Internal, ReasonStore, "containerd did not take the image: %w", err).
		WithHint("see the log of containerd on the node; its disk may be full")
}
