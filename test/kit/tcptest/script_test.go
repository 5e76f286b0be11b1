//go:build linux

package tcptest

import (
	"net"
	"testing"
)

func TestScriptsAreDeterministic(t *testing.T) {
	if err := Compare(t, plainProxy(resetAfterData)); err != nil {
		t.Error(err)
	}
}

func TestCompareFindsPlantedBugs(t *testing.T) {
	for name, abort := range map[string]func(*net.TCPConn){
		"reset overtakes data": func(c *net.TCPConn) { _, _ = c.SetLinger(0), c.Close() },
		"reset becomes EOF":    func(c *net.TCPConn) { _ = c.CloseWrite(); resetAfterData(c) },
	} {
		if Compare(t, plainProxy(abort)) == nil {
			t.Errorf("%s: Compare() = nil, want a difference", name)
		}
	}
}
