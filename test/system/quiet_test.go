//go:build e2e

package system

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// TestRepeatOnQuietConnection repeats a request on connections that are older than the command,
// as a user does who is told to.
func TestRepeatOnQuietConnection(t *testing.T) {
	t.Parallel()
	localPort, _ := serveName(t, harness.Local)
	ports := fmt.Sprintf(" -p %d:%d", localPort, pooledHTTPPort)
	for name, args := range map[string]string{
		"intercept": "intercept -H x-dev=fail" + ports,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := harness.Start(t)
			harness.Launch(t, harness.Command{Name: "app", Path: "/usr/bin/env", Args: []string{pooledAppEnv + "=1", os.Args[0]}, Net: c.Pod})
			app := harness.NewDownstream(c.DownstreamNS, netip.AddrPortFrom(c.V4.Addr().Addr(), pooledHTTPPort))
			callers := []*reusingCaller{newReusingCaller(t, app), newReusingCaller(t, app)}
			for _, caller := range callers {
				wait.For(t, waitTimeout, "the application answers", func() error { return caller.get("X-Dev: ok", harness.App) })
			}
			p := startCLI(t, "command", c.Env(harness.ClientContext), append(strings.Fields(args), harness.Workload)...)
			p.await(t, "Waiting for requests|is active")
			wait.Until(t, "the node watches the connections", func() bool {
				list, _ := c.Ops.Clients[0].ListIntercepts(t.Context(), new(operatorv1.ListInterceptsRequest))
				return len(list.GetIntercepts()) == 1 && strings.Contains(fmt.Sprint(list.GetIntercepts()[0].GetBypassing()), "2 older connections")
			})
			count := func(text string) int { return strings.Count(p.out.String()+p.Stderr(), text) }

			// arrives returns false if the user is told to send the request again.
			arrives := func(conn io.ReadWriter, pause time.Duration) bool {
				arrived, missed := count("GET /order"), count("send it again")
				time.Sleep(pause) // the user's, which makes the connection a quiet one
				_, _ = io.WriteString(conn, "GET /order HTTP/1.1\r\nHost: shop\r\nX-Dev: fail\r\n\r\n")
				resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
				requireNoError(t, err)
				resp.Body.Close()
				wait.Until(t, "the request or its miss is shown", func() bool { return count("GET /order") > arrived || count("send it again") > missed })
				return count("GET /order") > arrived
			}
			for _, caller := range callers {
				_ = caller.conn.SetDeadline(time.Time{})
				// A node that is not running just then cannot hold a request, so allow for one more.
				if arrives(caller.conn, 1500*time.Millisecond) {
					t.Error("the first request has arrived, so the connection was not an older one")
				} else if !arrives(caller.conn, 2*time.Second) && !arrives(caller.conn, 2500*time.Millisecond) {
					t.Error("the repeated request does not arrive")
				}
			}
			t.Log(p.out.String(), p.Stderr())
		})
	}
}
