//go:build e2e

package cluster_test

import (
	"strings"
	"testing"

	"trivet/test/kit/clustertest"
	"trivet/test/kit/wait"
)

func TestServersMeasureRTT(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	c.Leader()
	wait.Until(t, "every server has RTT samples", func() bool {
		for _, m := range c.Servers {
			for _, x := range m.Server.Checks() {
				if x.Name == "latency" && !strings.Contains(x.Message, "RTT") {
					return false
				}
			}
		}
		return true
	})
}
