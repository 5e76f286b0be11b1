package format

import (
	"errors"
	"testing"

	_ "trivet/test/kit/strict"
)

func TestCheck(t *testing.T) {
	for found := range 3 {
		if err := Check("a.db", found, 2); err != nil {
			t.Errorf("version %d: %v", found, err)
		}
	}
	const want = "a.db was written by a newer trivet: it has version 3, and this build reads up to version 2; upgrade trivet"
	if err := Check("a.db", 3, 2); !errors.Is(err, ErrNewer) || err.Error() != want {
		t.Errorf("got %v, want %s", err, want)
	}
}
