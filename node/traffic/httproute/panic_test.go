package httproute

import (
	"context"
	"errors"
	"net"
	"net/http"
	"strings"
	"testing"

	"trivet/internal/runtime/panics"
	"trivet/test/kit/strict"
)

type panicsInRead struct{ net.Conn }

func (panicsInRead) Read([]byte) (int, error) { panic(strict.Planted) }

type panicsInWrite struct{ net.Conn }

func (panicsInWrite) Write([]byte) (int, error) { panic(strict.Planted) }

// The caller must not wait, and the fixture's cleanup checks that Serve returns.
func TestPanicEndsRequest(t *testing.T) {
	for place, bug := range map[string]func(net.Conn) net.Conn{
		"dial":  func(c net.Conn) net.Conn { c.Close(); panic(strict.Planted) },
		"read":  func(c net.Conn) net.Conn { return panicsInRead{c} },
		"write": func(c net.Conn) net.Conn { return panicsInWrite{c} },
	} {
		for version, protocols := range map[string]*http.Protocols{"HTTP1": nil, "HTTP2": onlyH2C()} {
			t.Run(place+"/"+version, func(t *testing.T) {
				f, before := newFixture(t), panics.Count()
				f.afterDial.Store(&bug)
				client := &http.Client{Transport: &http.Transport{Protocols: protocols}, Timeout: testTimeout}
				defer client.CloseIdleConnections()
				resp, err := client.Post("http://"+f.front.Addr().String(), "text/plain", strings.NewReader("body"))
				if err == nil {
					resp.Body.Close()
				}
				if errors.Is(err, context.DeadlineExceeded) || panics.Count() == before {
					t.Errorf("got %v after %d panics, want a prompt failure", err, panics.Count()-before)
				}
			})
		}
	}
}
