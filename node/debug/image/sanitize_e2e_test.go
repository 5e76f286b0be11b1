//go:build e2e

package image

import (
	"archive/tar"
	"io"
	"strings"
	"testing"

	"github.com/klauspost/compress/gzip"

	"trivet/internal/errs"
	"trivet/test/kit/needs"
)

func TestEntryLimit(t *testing.T) {
	needs.Proof(t)
	t.Parallel()
	read, write := io.Pipe()
	done := make(chan struct{})
	go func() {
		defer close(done)
		w := tar.NewWriter(write)
		for {
			if w.WriteHeader(&tar.Header{Name: "layer"}) != nil {
				return
			}
		}
	}()
	err := sanitize(io.Discard, read, 1<<20)
	read.Close()
	<-done
	if errs.Reason(err) != "INVALID_ARGUMENT" || !strings.Contains(err.Error(), "entries") {
		t.Errorf("sanitize() = %v, want too many entries", err)
	}
}

// zeros is an infinite stream of zero bytes.
type zeros struct{}

func (zeros) Read(p []byte) (int, error) {
	clear(p)
	return len(p), nil
}

func TestDecompressionBombIsRefused(t *testing.T) {
	needs.Proof(t)
	t.Parallel()
	read, write := io.Pipe()
	done := make(chan struct{})
	go func() {
		defer close(done)
		z := gzip.NewWriter(write)
		w := tar.NewWriter(z)
		if w.WriteHeader(&tar.Header{Name: "layer", Size: 1 << 40}) == nil {
			_, _ = io.Copy(w, zeros{}) // ends when the reader closes the pipe
		}
	}()
	in := &countingReader{r: read}
	files, err := decompress(in)
	if err != nil {
		t.Fatal(err)
	}
	err = sanitize(io.Discard, files, 1<<41)
	read.Close()
	<-done
	if errs.Reason(err) != "INVALID_ARGUMENT" || !strings.Contains(err.Error(), "expands") {
		t.Errorf("sanitize() = %v after %d bytes, want a compression ratio error", err, in.n)
	}
}
