package image

import (
	"bytes"
	"testing"

	"trivet/internal/errs"
	"trivet/test/kit/errtest"
)

func TestContainerdUnreachable(t *testing.T) {
	t.Parallel()
	_, err := Loader{Address: t.TempDir() + "/c.sock"}.Load(t.Context(), bytes.NewReader(nil), Options{})
	if e := errs.From(err); e == nil || !errtest.Is(e, "UNAVAILABLE: containerd unreachable") || e.Hint == "" {
		t.Errorf("Load() = %+v, want UNAVAILABLE: containerd unreachable with a hint", e)
	}
}
