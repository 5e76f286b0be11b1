//go:build e2e

package node_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"trivet/node/traffic/steal"
	"trivet/test/kit/wait"
)

// Upgrades must not affect tunneled, fallback or newly arriving connections.
func TestUpgradesBreakNoConnection(t *testing.T) {
	t.Parallel()
	redirected := func(t *testing.T) *fixture { return newPodFixtureWith(t, steal.NameNFTables, greetingApp) }
	for name, setup := range map[string]func(*testing.T) *fixture{"stolen": newPodFixture, "redirected": redirected, "proxied": newProxyFixture} {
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
			for round, sig := range []syscall.Signal{syscall.SIGUSR2, syscall.SIGUSR1, syscall.SIGUSR2} {
				r.awaitProgress(all)
				r.replace(sup, sig)
				seen := dials.Load()
				wait.Until(r.t, "connections to the new process", func() bool { return dials.Load() > seen+2 || t.Failed() })
				all = append(all, r.openStreams(each/3, "laptop")...)
				t.Logf("replacement %d: %d open connections, %d short ones", round+1, len(all), dials.Load())
			}
			r.awaitProgress(all)
			close(stop)
			dialer.Wait()
			if _, metrics := r.admin("/metrics"); !strings.Contains(metrics, "trivet_node_traffic_retired 3") {
				t.Error("metrics do not show 3 retired processes")
			}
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
