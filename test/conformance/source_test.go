//go:build e2e

package conformance

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"testing"

	"trivet/internal/sys/cgroup"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// checkSourceAddress checks the address and port that the application sees.
func checkSourceAddress(t *testing.T, c *harness.Cluster) {
	// The application needs its own cgroup, like a container.
	group := fmt.Sprint("trivet-conformance-", os.Getpid())
	dir, err := cgroup.Make(group)
	if err != nil {
		t.Skipf("cannot create a cgroup: %v", err)
	}
	dir.Close()
	t.Cleanup(func() { must(t, cgroup.Remove(group)) })
	harness.Launch(t, harness.Command{Name: "sample", Path: harness.Binary(t), Args: []string{
		"sample", "--netns", c.Pod.Path, "--cgroup", group, "--listen", fmt.Sprint(":", c.V4.Addr().Port()),
	}})
	wait.For(t, timeout, "the application listens", func() error {
		_, err := getOn(dial(t, c.V4), false)
		return err
	})

	for _, from := range []*harness.Downstream{c.V4, c.V6} {
		for _, h2c := range []bool{false, true} {
			conn := dial(t, from)
			if got, err := getOn(conn, h2c); err != nil || !strings.HasSuffix(got, fmt.Sprintln(" from", conn.LocalAddr())) {
				t.Errorf("h2c = %v: response = %q, %v; want the source %v", h2c, got, err, conn.LocalAddr())
			}
		}
	}
}

func getOn(conn net.Conn, h2c bool) (string, error) {
	tr := &http.Transport{Protocols: new(http.Protocols), DialContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil }}
	tr.Protocols.SetHTTP1(!h2c)
	tr.Protocols.SetUnencryptedHTTP2(h2c)
	resp, err := (&http.Client{Transport: tr}).Get("http://shop/")
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	return string(body), err
}
