//go:build linux

package agent

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"trivet/node/traffic/forward"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/wait"
)

// A match reaches a client that was away, and those beyond the limit are reported.
func TestCatchWaitsForItsClient(t *testing.T) {
	t.Parallel()
	app := httptest.NewServer(http.NotFoundHandler())
	t.Cleanup(app.Close)
	client := startNativeClient(t, "")
	r := newFixture(t, fixtureOptions{app: app.Listener.Addr().String(), forwarder: forward.Config{Carriers: client.node}})
	r.activate(func(i *nodev1.Intercept) {
		native(i)
		i.Wiretap, i.Catch, i.PathFilters, i.TargetPort = true, &nodev1.Catch{Statuses: []string{"404"}}, []string{"/mine*"}, 0
	})
	client.setOffline(true)
	wait.Until(t, "the client is absent", func() bool {
		present, _ := client.node.Present("client-1")
		return !present
	})
	const matches = 20
	for i := range matches {
		for _, path := range []string{"/other", "/mine" + strings.Repeat("x", i)} {
			c := r.dial()
			_, _ = io.WriteString(c, "GET "+path+" HTTP/1.0\r\n\r\n")
			if got, err := io.ReadAll(c); !strings.HasPrefix(string(got), "HTTP/1.0 404") {
				t.Fatalf("response = %q, %v", got, err)
			}
			c.Close()
		}
	}
	client.setOffline(false)
	wait.Until(t, "each match is delivered or reported", func() bool {
		delivered := 0
		for data, header := range client.caught.Range {
			delivered++
			if h := header.(*carrierv1.Caught); !strings.HasPrefix(data.(string), "GET /mine") || h.GetPod() == "" || h.GetSource() == "" {
				t.Fatalf("caught %q with %v", data, h)
			}
		}
		return delivered > 0 && uint64(delivered)+client.missed.Load() == matches
	})
}
