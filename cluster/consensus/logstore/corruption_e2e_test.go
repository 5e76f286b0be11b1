//go:build e2e

package logstore

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"trivet/test/kit/needs"
)

func TestBitFlips(t *testing.T) {
	needs.Proof(t)
	const n = 60
	intact := buildLogFile(t, n)
	dir := t.TempDir()
	if checkRejectedOrIntact(t, dir, intact, n, "nothing") {
		t.Fatal("intact file was rejected")
	}
	rnd := rand.New(rand.NewPCG(1, 2))
	const flips = 400
	refused := 0
	for range flips {
		at, bit := rnd.IntN(len(intact)), rnd.IntN(8)
		broken := bytes.Clone(intact)
		broken[at] ^= 1 << bit
		if checkRejectedOrIntact(t, dir, broken, n, "a bit") {
			refused++
		}
	}
	t.Logf("%d of %d flipped bits were refused; the others are in free pages and gaps", refused, flips)
	if refused < flips/20 {
		t.Errorf("only %d bit flips were detected", refused)
	}
	// Corrupt each stored copy of one entry.
	refused = 0
	needle := entry(33).Data
	for from := 0; ; {
		i := bytes.Index(intact[from:], needle)
		if i < 0 {
			break
		}
		from += i
		broken := bytes.Clone(intact)
		broken[from+3] ^= 4
		if checkRejectedOrIntact(t, dir, broken, n, "entry 33") {
			refused++
		}
		from++
	}
	if refused == 0 {
		t.Error("a changed entry was read")
	}
}
