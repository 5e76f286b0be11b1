package fsm

import (
	"fmt"
	"testing"
)

func TestDigestHistory(t *testing.T) {
	t.Parallel()
	a, b := newFixture(t, Options{}), newFixture(t, Options{})
	for i := range digestHistory + 50 {
		a.mustApply(cmdPutConfig("k", fmt.Sprint(i)))
		if i < digestHistory {
			b.mustApply(cmdPutConfig("k", fmt.Sprint(i)))
		}
	}
	ahead := map[uint64][32]byte{}
	for _, d := range a.m.Digests(0) {
		ahead[d.Revision] = d.Digest
	}
	if len(ahead) != digestHistory {
		t.Fatalf("unexpected digest count %d", len(ahead))
	}
	shared := 0
	for _, d := range b.m.Digests(100) {
		if want, ok := ahead[d.Revision]; ok {
			shared++
			if want != d.Digest {
				t.Errorf("digests at revision %d differ", d.Revision)
			}
		}
		if d.Revision < 100 {
			t.Errorf("Digests(100) includes revision %d", d.Revision)
		}
	}
	if shared < 100 {
		t.Errorf("%d revisions in common, want at least 100", shared)
	}
	if got := a.m.Digests(0); got[len(got)-1].Digest != a.m.Root().Digest() {
		t.Error("newest digest differs from Root().Digest()")
	}
	c := restoreFixture(t, snapshotOf(t, a.m))
	if got := c.m.Digests(0); len(got) != 1 || got[0].Digest != a.m.Root().Digest() {
		t.Errorf("got %d digests after a restore, want only the restored one", len(got))
	}
}

func TestEmptyEntryAddsNoDigest(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	r.mustApply(cmdPutConfig("k", "v"))
	r.applyEntry()
	r.applyEntry()
	if got := r.m.Digests(0); len(got) != 1 {
		t.Errorf("unexpected digest count %d", len(got))
	}
}
