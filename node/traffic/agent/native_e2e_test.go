//go:build e2e

package agent

import (
	"testing"

	"trivet/node/traffic/forward"
	"trivet/test/kit/wait"
)

func TestUndeliveredFlowFallsBackToApp(t *testing.T) {
	t.Parallel()
	client := startNativeClient(t, "")
	r := newUDPFixture(t, forward.Config{Carriers: client.node})
	startUDPEcho(t, r.ns, ":514", "app")
	r.activate(native, withUDPPort(otherPort))
	client.setOffline(true)
	if got := exchange(t, r.dialUDP(otherPort), "x", wait.Timeout); got != "app x" {
		t.Errorf("reply = %q, want %q", got, "app x")
	}
}
