package image

import (
	"bytes"
	"testing"

	"trivet/internal/errs"
	"trivet/test/kit/errtest"
)

func TestContainerdUnreachable(t *testing.T) {
	t.Parallel()
	_, err := Loader{Address: t.TempDir() + "/c.sock"}.Load(t.Context(), bytes.NewReader(nil), "")
	if e := errs.From(err); e == nil || !errtest.Is(e, "UNAVAILABLE: containerd unreachable") || e.Hint == "" {
		t.Errorf("Load() = %+v, want UNAVAILABLE: containerd unreachable with a hint", e)
	}
}

func TestTooManyFiles(t *testing.T) {
	t.Parallel()
	s := &store{refs: make([]string, maxWrites)}
	if _, err := s.Writer(t.Context()); !errtest.Is(wrapFormatError(err), "INVALID_ARGUMENT: more than 10000 files") {
		t.Errorf("Writer() = %v, want too many files", err)
	}
}
