//go:build e2e

package node_test

import (
	"os"
	"testing"

	"trivet/node"
	"trivet/test/kit/fakemanager"
)

// TestEveryStreamFailsOver takes down two of three servers for good, and checks
// that the streams of the traffic and modules processes follow each time.
func TestEveryStreamFailsOver(t *testing.T) {
	t.Parallel()
	for name, fail := range map[string]func(*fakemanager.Server){
		"killed": (*fakemanager.Server).Kill,
		"hung":   (*fakemanager.Server).Hang,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newProxyFixture(t)
			r.manager.AddServer()
			r.manager.AddServer()
			r.serveLaptop()
			r.start(func(cfg *node.Config) {
				cfg.Servers = r.manager.Addresses()
				cfg.Modules = node.ModulesConfig{Enabled: true, AllowUnsigned: true}
				cfg.ModulesCommand = []string{os.Args[0], modulesArg}
			})
			for i, server := range r.manager.Servers {
				if i > 0 {
					fail(r.manager.Servers[i-1])
				}
				for _, method := range []string{"Sync", "ServeAgent", "WatchDial", "ReportProcess", "SyncModules"} {
					r.manager.AwaitCall(server.Name, method)
				}
			}
			r.intercept()
			r.expectGreeting(4, "laptop")
		})
	}
}
