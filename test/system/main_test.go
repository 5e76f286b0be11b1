//go:build e2e

package system

import (
	"os"
	"testing"
	"time"

	"trivet/test/kit/harness"
)

// waitTimeout bounds the wait for the cluster to converge. It is far above the time
// needed on an idle machine.
const waitTimeout = 30 * time.Second

func TestMain(m *testing.M) {
	if os.Getenv(pooledAppEnv) != "" {
		servePooledApp()
	}
	if os.Getenv(tlsShopEnv) != "" {
		runTLSShop()
	}
	if os.Getenv(faultyShopEnv) != "" {
		runFaultyShop(os.Args[1:])
	}
	if os.Getenv(protocolEnv) != "" {
		runProtocol(os.Args[1:])
	}
	if os.Getenv(storyEnv) != "" {
		serveOrders(os.Args[1], os.Args[2], os.Args[3])
	}
	os.Exit(harness.Main(m))
}
