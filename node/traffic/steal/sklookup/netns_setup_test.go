//go:build linux

package sklookup

import (
	"errors"
	"io"
	"syscall"
	"testing"

	"trivet/node/traffic/steal"
)

func TestUnsupportedIsTyped(t *testing.T) {
	for _, cause := range []error{syscall.EPERM, syscall.ENOSYS} {
		err := wrapUnsupported("feature", cause)
		var typed *steal.UnsupportedError
		if !errors.As(err, &typed) || typed.Feature != "feature" {
			t.Errorf("%v became %v, want *steal.UnsupportedError", cause, err)
		}
		if !errors.Is(err, errors.ErrUnsupported) || !errors.Is(err, cause) {
			t.Errorf("%v matches neither errors.ErrUnsupported nor its cause", err)
		}
		if again := wrapUnsupported("other", err); again != err {
			t.Errorf("wrapped twice: %v", again)
		}
	}
	for _, defect := range []error{syscall.EACCES, syscall.EINVAL, io.EOF, nil} {
		if err := wrapUnsupported("feature", defect); err != defect {
			t.Errorf("%v became %v", defect, err)
		}
	}
}
