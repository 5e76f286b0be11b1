//go:build e2e

package kubernetes

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"sync"
	"testing"
	"time"

	"trivet/test/kit/kubetest"
)

// downloadSize exceeds all buffers between the local process and the caller.
const downloadSize = 64 << 20

// startDownload starts a slow download from the sample named server. The returned
// function reads the rest at full speed and verifies the checksum.
func startDownload(t *testing.T, url, server string) (finish func()) {
	t.Helper()
	return startDownloadWith(t, caller(), url, server)
}

func startDownloadWith(t *testing.T, client *http.Client, url, server string) (finish func()) {
	t.Helper()
	resp, err := client.Get(fmt.Sprint(url, "/bytes/", downloadSize))
	must(t, err)
	if got := resp.Header.Get("Served-By"); got != server {
		t.Errorf("download served by %q, want %q", got, server)
	}
	got, want := sha256.New(), sha256.New()
	throttle, release := context.WithCancel(t.Context())
	var reader sync.WaitGroup
	reader.Go(func() {
		for tick := time.Tick(100 * time.Millisecond); err == nil && throttle.Err() == nil; <-tick {
			_, err = io.CopyN(got, resp.Body, 16<<10)
		}
		if err == nil {
			_, err = io.Copy(got, resp.Body)
		}
	})
	abort := func() { _ = resp.Body.Close() }
	t.Cleanup(func() { release(); abort(); reader.Wait() })
	return func() {
		t.Helper()
		defer time.AfterFunc(timeout, abort).Stop()
		release()
		reader.Wait()
		_, _ = io.CopyN(want, rand.NewChaCha8([32]byte{}), downloadSize)
		if err != nil || !bytes.Equal(got.Sum(nil), want.Sum(nil)) {
			t.Errorf("download: SHA-256 = %x, error = %v; want %x", got.Sum(nil), err, want.Sum(nil))
		}
	}
}

// startLoad sends requests on new connections from each node. The returned function
// stops it and returns the number of requests by response body or error.
func startLoad(t *testing.T, url string) (stop func() map[string]int) {
	var mu sync.Mutex
	var workers sync.WaitGroup
	results := map[string]int{}
	running, cancel := context.WithCancel(t.Context())
	for _, node := range kubetest.Nodes {
		client := &http.Client{Transport: &http.Transport{DialContext: cluster.Dialer(node), DisableKeepAlives: true}}
		workers.Go(func() {
			for tick := time.Tick(50 * time.Millisecond); running.Err() == nil; <-tick {
				result, err := get(t.Context(), client, url)
				if err != nil {
					result = time.Now().Format(time.TimeOnly) + " " + err.Error()
				}
				mu.Lock()
				results[result]++
				mu.Unlock()
			}
		})
	}
	t.Cleanup(workers.Wait)
	return func() map[string]int {
		cancel()
		workers.Wait()
		return results
	}
}
