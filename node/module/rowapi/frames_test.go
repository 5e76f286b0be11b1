package rowapi

import (
	"testing"
	"testing/synctest"
	"time"
)

type endlessStream struct{ stream }

func (endlessStream) Read(p []byte) (int, error) { return len(p), nil }

func TestFramesAreCharged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 256 << 20
		c := &conn{stream: endlessStream{}, cpu: new(cpuShares), ctx: t.Context()}
		start, buf := time.Now(), make([]byte, 32<<10)
		for range size / len(buf) {
			_, _ = c.Read(buf)
		}
		if took := time.Since(start); took < size*inputByteCost {
			t.Errorf("a flood of %d MiB was read in %v", size>>20, took)
		}
	})
}
