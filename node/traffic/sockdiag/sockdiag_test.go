//go:build linux

package sockdiag

import (
	"errors"
	"os"
	"testing"
)

func TestSearchOfDescriptorsIsLimited(t *testing.T) {
	if _, err := PodInodes([]int{os.Getpid()}); err != nil {
		t.Fatal(err)
	}
	if err := visitSockets(os.Getpid(), new(1), nil); !errors.Is(err, ErrTooManyDescriptors) {
		t.Errorf("a search of one descriptor returned %v", err)
	}
}
