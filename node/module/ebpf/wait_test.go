//go:build linux

package ebpf

import (
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// A partialBatch is a buffer with too few events to end a wait.
type partialBatch struct {
	emptyReader
	waited time.Duration
}

func (*partialBatch) Backlog() (used, size int)  { return 1, 4096 }
func (*partialBatch) descriptors() []unix.PollFd { return []unix.PollFd{{Fd: -1}} }

func (b *partialBatch) Wait(timeout time.Duration) error {
	b.waited += timeout
	return nil
}

func TestTableWithoutBufferKeepsBatching(t *testing.T) {
	buffer := new(partialBatch)
	p := &Probe{Outputs: []*Output{{Events: emptyReader{}}, {Events: buffer}}}
	if err := p.Wait(time.Second); err != nil || buffer.waited != time.Second {
		t.Errorf("Wait(1s) = %v, and the buffer waited for %s", err, buffer.waited)
	}
}
