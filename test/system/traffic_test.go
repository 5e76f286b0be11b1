//go:build e2e

package system

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

const (
	bigSize       = 256 << 20
	mediumSize    = 64 << 20
	numSmallFiles = 50
	// transferTimeout bounds the transfer of a large file on a busy machine.
	transferTimeout = 60 * time.Second
)

// TestRealTraffic checks the responses that callers of an nginx receive before,
// during and after an intercept by another nginx.
func TestRealTraffic(t *testing.T) {
	harness.Require(t, harness.NGINX, harness.Curl)
	c := harness.Start(t)
	local := harness.StartLocal(t)
	bigSum := writeRandom(t, filepath.Join(local.Root, "big"), bigSize)
	smallSums := make([]string, numSmallFiles)
	for i := range smallSums {
		smallSums[i] = writeRandom(t, filepath.Join(local.Root, fmt.Sprintf("small-%d", i)), int64(i*1024+i+1))
	}

	wantBackend(t, c, harness.App)
	early4, early6 := openConn(t, c.V4), openConn(t, c.V6)
	wantConnBackend(t, early4, harness.App)

	i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: local.Port})
	wantBackend(t, c, harness.Local)
	t.Run("established connections move to the intercept", func(t *testing.T) {
		awaitConnBackend(t, early4, harness.Local)
		awaitConnBackend(t, early6, harness.Local)
	})
	for family, v := range map[string]*harness.Downstream{"IPv4": c.V4, "IPv6": c.V6} {
		t.Run("keep-alive over "+family, func(t *testing.T) { testKeepAlive(t, c, v) })
	}
	t.Run("big download", func(t *testing.T) { checkDownload(t, c, c.V4, i, "big", bigSize, bigSum) })
	t.Run("big upload", func(t *testing.T) { checkUpload(t, c, c.V6, i, local, "big", bigSize, bigSum) })
	t.Run("parallel downloads", func(t *testing.T) { testParallelDownloads(t, c, smallSums) })

	late := openConn(t, c.V4)
	wantConnBackend(t, late, harness.Local)
	i.Interrupt(t)
	wantBackend(t, c, harness.App)
	for _, conn := range []*harness.Conn{late, early4, early6} {
		wantConnBackend(t, conn, harness.App)
	}

	t.Run("client and agent on different servers", func(t *testing.T) {
		sum := writeRandom(t, filepath.Join(local.Root, "medium"), mediumSize)
		i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: local.Port, Attach: 1})
		wantAttached(t, c, i)
		checkDownload(t, c, c.V6, i, "medium", mediumSize, sum)
		checkUpload(t, c, c.V4, i, local, "medium", mediumSize, sum)
		i.Interrupt(t)
	})
	wantBackend(t, c, harness.App)
	c.WantSameState(t)
}

// wantAttached waits until the client is attached to the second server and the
// agent to the first.
func wantAttached(t *testing.T, c *harness.Cluster, i *harness.Intercept) {
	t.Helper()
	wait.For(t, waitTimeout, "client and agent are on different servers", func() error {
		for _, s := range c.Sessions(t, 2) {
			want := c.Dev.Servers[0].Name
			if s.ID == i.Session {
				want = c.Dev.Servers[1].Name
			}
			if !slices.Equal(s.Attached, []string{want}) {
				return fmt.Errorf("session %s (%s) is attached to %v, want %s", s.ID, s.Kind, s.Attached, want)
			}
		}
		return nil
	})
}

// checkDownload fetches a file from the local process with curl and verifies it.
func checkDownload(t *testing.T, c *harness.Cluster, v *harness.Downstream, i *harness.Intercept, name string, size int64, sum string) {
	t.Helper()
	from := i.Mark()
	r := c.Curl(harness.Deadline(t, transferTimeout), t, "--fail", v.URL(name))
	if r.Code != harness.CurlOK || r.Size != size || r.SHA256 != sum {
		t.Fatalf("curl: exit %d, %d bytes with SHA-256 %s, want %d with %s: %s", r.Code, r.Size, r.SHA256, size, sum, r.Err)
	}
	awaitClosedEvent(t, i, from, func(e harness.Event) bool { return int64(e.BytesOut) >= size })
	t.Logf("down %.0f MiB/s", float64(size)/r.Elapsed.Seconds()/(1<<20))
}

// awaitClosedEvent waits for a "closed" event that satisfies match.
func awaitClosedEvent(t *testing.T, i *harness.Intercept, from int, match func(harness.Event) bool) {
	t.Helper()
	wait.For(t, waitTimeout, "the closed connection is reported", func() error {
		closed := i.Events("closed", from)
		if !slices.ContainsFunc(closed, match) {
			return fmt.Errorf("closed events: %+v", closed)
		}
		return nil
	})
}

// checkUpload sends a file to the local process with curl and verifies it.
func checkUpload(t *testing.T, c *harness.Cluster, v *harness.Downstream, i *harness.Intercept, local *harness.Nginx, name string, size int64, sum string) {
	t.Helper()
	from := i.Mark()
	r := c.Curl(harness.Deadline(t, transferTimeout), t, "--fail", "-T", filepath.Join(local.Root, name), v.URL("upload/"+name))
	if r.Code != harness.CurlOK {
		t.Fatalf("curl: exit %d: %s", r.Code, r.Err)
	}
	if got := sumFile(t, filepath.Join(local.Root, "upload", name)); got != sum {
		t.Errorf("SHA-256 of the upload = %s, want %s", got, sum)
	}
	awaitClosedEvent(t, i, from, func(e harness.Event) bool { return int64(e.BytesIn) >= size })
	t.Logf("up %.0f MiB/s", float64(size)/r.Elapsed.Seconds()/(1<<20))
}

// wantBackend checks that backend serves new IPv4 and IPv6 connections.
func wantBackend(t *testing.T, c *harness.Cluster, backend string) {
	t.Helper()
	if err := harness.CheckBackend(harness.GetConcurrently(t.Context(), 20, c.V4, c.V6), backend); err != nil {
		t.Fatal(err)
	}
}

// awaitReleased waits until the node stops intercepting and the application serves
// all requests.
func awaitReleased(t *testing.T, c *harness.Cluster) {
	t.Helper()
	wait.For(t, waitTimeout, "the application serves a request", func() error {
		return harness.CheckBackend([]harness.Response{c.V4.Get(t.Context())}, harness.App)
	})
	wantBackend(t, c, harness.App)
}

// openConn opens a connection that is closed when the test ends.
func openConn(t *testing.T, v *harness.Downstream) *harness.Conn {
	t.Helper()
	conn, err := v.Dial(harness.Deadline(t, waitTimeout))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

func wantConnBackend(t *testing.T, conn *harness.Conn, backend string) {
	t.Helper()
	got, err := conn.Get(harness.Deadline(t, waitTimeout))
	if err != nil || got != backend {
		t.Fatalf("Get() on an open connection = %q, %v; want %q", got, err, backend)
	}
}

// awaitConnBackend repeats requests, none of which may fail, until backend answers.
func awaitConnBackend(t *testing.T, conn *harness.Conn, backend string) {
	t.Helper()
	wait.Until(t, "an open connection leads to "+backend, func() bool {
		got, err := conn.Get(harness.Deadline(t, waitTimeout))
		if err != nil {
			t.Fatalf("Get() on an open connection: %v", err)
		}
		return got == backend
	})
}

// awaitPeerClose waits for the peer to close an idle connection and returns the
// read error: io.EOF or a reset.
func awaitPeerClose(t *testing.T, conn *harness.Conn, timeout time.Duration) error {
	t.Helper()
	if err := conn.SetReadDeadline(time.Now().Add(timeout)); err != nil {
		t.Fatal(err)
	}
	n, err := conn.Read(make([]byte, 1))
	if n > 0 || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("connection not closed within %s: Read() = %d, %v", timeout, n, err)
	}
	return err
}

// testKeepAlive checks that curl can reuse one connection for several requests.
func testKeepAlive(t *testing.T, c *harness.Cluster, v *harness.Downstream) {
	const requests = 5
	args := []string{"--fail", "--http1.1", "-w", "%{http_version} %{num_connects}\n"}
	for range requests {
		args = append(args, v.URL("index.html"))
	}
	r := c.Curl(harness.Deadline(t, waitTimeout), t, args...)
	first, more := harness.Local+"\n1.1 1\n", harness.Local+"\n1.1 0\n"
	if want := first + strings.Repeat(more, requests-1); r.Code != harness.CurlOK || r.Out != want {
		t.Errorf("curl: exit %d, %s; output %q, want %q", r.Code, r.Err, r.Out, want)
	}
}

// testParallelDownloads fetches all small files concurrently, one connection each.
func testParallelDownloads(t *testing.T, c *harness.Cluster, sums []string) {
	dir := t.TempDir()
	args := []string{"--fail", "--parallel", "--parallel-immediate", "--parallel-max", fmt.Sprint(len(sums)), "-w", "%{num_connects}\n"}
	for i := range sums {
		v := c.V4
		if i%2 == 1 {
			v = c.V6
		}
		args = append(args, "-o", filepath.Join(dir, fmt.Sprint(i)), v.URL(fmt.Sprintf("small-%d", i)))
	}
	r := c.Curl(harness.Deadline(t, waitTimeout), t, args...)
	if want := strings.Repeat("1\n", len(sums)); r.Code != harness.CurlOK || r.Out != want {
		t.Errorf("curl: exit %d, %s; connections %q", r.Code, r.Err, strings.Fields(r.Out))
	}
	for i, want := range sums {
		if got := sumFile(t, filepath.Join(dir, fmt.Sprint(i))); got != want {
			t.Errorf("SHA-256 of small-%d = %s, want %s", i, got, want)
		}
	}
}

// writeRandom writes size pseudorandom bytes to path and returns their SHA-256.
func writeRandom(t *testing.T, path string, size int64) string {
	t.Helper()
	f, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	sum := sha256.New()
	var seed [32]byte
	copy(seed[:], filepath.Base(path))
	if _, err := io.CopyN(io.MultiWriter(f, sum), rand.NewChaCha8(seed), size); err != nil {
		t.Fatal(err)
	}
	return hex.EncodeToString(sum.Sum(nil))
}

func sumFile(t *testing.T, path string) string {
	t.Helper()
	f, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	sum := sha256.New()
	if _, err := io.Copy(sum, f); err != nil {
		t.Fatal(err)
	}
	return hex.EncodeToString(sum.Sum(nil))
}
