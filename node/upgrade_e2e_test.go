//go:build e2e

package node_test

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"trivet/test/kit/wait"
)

// Upgrades must not affect tunneled, fallback or newly arriving connections.
func TestUpgradesBreakNoConnection(t *testing.T) {
	t.Parallel()
	for name, setup := range map[string]func(*testing.T) *fixture{"stolen": newPodFixture, "proxied": newProxyFixture} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const each = 15
			r := setup(t)
			r.serveLaptop()
			sup := r.launch()
			r.awaitGreeting("app")
			all := r.openStreams(each, "app")
			r.intercept()
			all = append(all, r.openStreams(each, "laptop")...)
			all = append(all, r.openFallbackStreams(each/3)...)
			r.awaitGreeting("laptop") // the node considers the client away until a probe succeeds

			var dials atomic.Int64
			stop := make(chan struct{})
			var dialer sync.WaitGroup
			dialer.Go(func() {
				for {
					select {
					case <-stop:
						return
					default:
					}
					if got := r.greeting(4); got != "laptop" {
						t.Errorf("connection %d: greeting = %q, want laptop", dials.Load(), got)
						return
					}
					dials.Add(1)
					time.Sleep(echoInterval)
				}
			})
			for round := range 3 {
				r.awaitProgress(all)
				r.reload(sup)
				seen := dials.Load()
				wait.Until(r.t, "connections to the new process", func() bool { return dials.Load() > seen+2 || t.Failed() })
				all = append(all, r.openStreams(each/3, "laptop")...)
				t.Logf("replacement %d: %d open connections, %d short ones", round+1, len(all), dials.Load())
			}
			r.awaitProgress(all)
			close(stop)
			dialer.Wait()
			wait.Until(t, "the newest daemon to serve the admin listener", func() bool {
				code, body := r.admin("/readyz")
				return code == http.StatusOK && body == "ok\n"
			})
			for _, x := range all {
				close(x.stop)
			}
			var problems []error
			for i, x := range all {
				if err := <-x.ended; err != nil {
					problems = append(problems, fmt.Errorf("connection %d: %w", i, err))
				}
			}
			if err := errors.Join(problems...); err != nil {
				t.Error(err)
			}
			if log := r.manager.State().Log; slices.Contains(log, "depart "+session) {
				t.Errorf("agent session was ended: %v", log)
			}
		})
	}
}
