//go:build linux

package harness

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"io"
	"testing"
	"time"
)

// Exit codes of curl.
const (
	CurlOK           = 0
	CurlRefused      = 7
	CurlPartial      = 18
	CurlTimeout      = 28
	CurlEmptyReply   = 52
	CurlReceiveError = 56
)

// A CurlResult is the outcome of a curl command.
type CurlResult struct {
	Code int
	// Out is the first MiB of the output. SHA256 and Size cover all of it.
	Out     string
	SHA256  string
	Size    int64
	Err     string
	Elapsed time.Duration
}

// curlOut hashes curl's output and retains the first maxCurlOutput bytes.
type curlOut struct {
	head bytes.Buffer
	size int64
	sum  io.Writer
}

const maxCurlOutput = 1 << 20

func (o *curlOut) Write(p []byte) (int, error) {
	o.size += int64(len(p))
	if room := maxCurlOutput - o.head.Len(); room > 0 {
		o.head.Write(p[:min(room, len(p))])
	}
	return o.sum.Write(p)
}

// Curl runs curl in the downstream namespace, ignoring .curlrc and proxy settings.
func (c *Cluster) Curl(ctx context.Context, t testing.TB, args ...string) CurlResult {
	t.Helper()
	sum := sha256.New()
	out := &curlOut{sum: sum}
	start := time.Now()
	p := Launch(t, Command{
		Name: "curl", Path: Curl.Path(t), Args: append([]string{"-q", "--silent", "--show-error", "--noproxy", "*"}, args...),
		Net: c.DownstreamNS, Stdout: out, Quiet: true,
	})
	code, err := p.Wait(ctx)
	if err != nil {
		t.Fatalf("curl %q: %v", args, err)
	}
	return CurlResult{
		Code: code, Out: out.head.String(), SHA256: hex.EncodeToString(sum.Sum(nil)), Size: out.size, Err: p.Stderr(),
		Elapsed: time.Since(start),
	}
}
