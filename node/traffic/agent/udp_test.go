//go:build linux

package agent

import (
	"testing"

	"trivet/node/traffic/steal"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/fakemanager"
)

// UDP ports of the test pod.
const (
	dnsPort   = 53
	otherPort = 514
)

// withUDPPort makes an intercept target a UDP port.
func withUDPPort(port int32) func(*nodev1.Intercept) {
	return func(i *nodev1.Intercept) { i.Protocol, i.Port = "UDP", port }
}

func TestProxyBackendRejectsUDP(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo", withUDPPort(dnsPort)))
	r.expectRejection(steal.ErrOnlyTCP.Error())
}
