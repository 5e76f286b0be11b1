//go:build linux

package replica

import (
	"errors"
	"testing"
	"time"
)

// A blockedFuture is answered when it is closed.
type blockedFuture chan struct{}

func (f blockedFuture) Error() error {
	<-f
	return nil
}

func TestUnansweredTransferEnds(t *testing.T) {
	f := make(blockedFuture)
	defer close(f)
	if err := awaitTransfer(f, time.Millisecond); !errors.Is(err, ErrUnknownOutcome) {
		t.Errorf("awaitTransfer() = %v, want %v", err, ErrUnknownOutcome)
	}
}
