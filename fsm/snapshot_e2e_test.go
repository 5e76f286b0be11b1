//go:build e2e

package fsm

import (
	"bytes"
	"errors"
	"io"
	"strings"
	"testing"

	"trivet/test/kit/needs"
)

func TestRestoreRejectsTruncation(t *testing.T) {
	needs.Proof(t)
	t.Parallel()
	source := newFixture(t, Options{})
	populate(source)
	good := snapshotOf(t, source.m)
	r := newFixture(t, Options{})
	before := r.m.Root()
	for n := range len(good) {
		err := r.m.Restore(strings.NewReader(good[:n]))
		if !errors.Is(err, io.ErrUnexpectedEOF) {
			t.Fatalf("%d of %d bytes: %v", n, len(good), err)
		}
	}
	if r.m.Root() != before {
		t.Error("the state was replaced")
	}
}

func TestRestoreRejectsBitFlips(t *testing.T) {
	needs.Proof(t)
	t.Parallel()
	source := newFixture(t, Options{})
	populate(source)
	good := snapshotOf(t, source.m)
	r := newFixture(t, Options{})
	before := r.m.Root()
	for n := range len(good) {
		bad := []byte(good)
		bad[n] ^= 1 << (n % 8)
		if err := r.m.Restore(bytes.NewReader(bad)); err == nil {
			t.Fatalf("byte %d flipped: accepted", n)
		}
	}
	if r.m.Root() != before {
		t.Error("the state was replaced")
	}
}
