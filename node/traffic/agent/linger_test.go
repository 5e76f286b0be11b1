//go:build linux

package agent

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"trivet/internal/config/settings"
	"trivet/internal/http/httpfilter"
	"trivet/node/traffic/forward"
	"trivet/node/workload"
)

func TestKeptPorts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDriver(&Config{Pod: &workload.Pod{RoutedPorts: []uint16{9}}}, nil, phaseActive)
		d.ports[tcpPort(80)] = &portState{mode: armed}
		filter, whole := forward.Rule{Port: tcpPort(80), Filter: new(httpfilter.Filter)}, forward.Rule{Port: tcpPort(80)}
		expect := func(when string, p plan, want string, rules ...forward.Rule) {
			t.Helper()
			d.routes = map[string]*routeState{}
			for i, r := range rules {
				d.routes[fmt.Sprint(i)] = &routeState{route: route{Rule: r}}
			}
			if got := fmt.Sprint(d.keptPorts(p)); got != want {
				t.Errorf("%s: kept ports = %s, want %s", when, got, want)
			}
		}
		expect("with a whole port", plan{}, "[9/TCP]", whole)
		expect("after it", plan{}, "[9/TCP]")
		expect("with a filter", plan{}, "[9/TCP]", filter)
		expect("after the filter", plan{}, "[80/TCP 9/TCP]")
		if got := time.Until(d.retryAt); got != settings.PortLinger {
			t.Errorf("next step in %v, want %v", got, settings.PortLinger)
		}
		expect("with a whole port again", plan{}, "[9/TCP]", whole)
		time.Sleep(settings.PortLinger - time.Second)
		expect("just before the end", plan{}, "[80/TCP 9/TCP]")
		time.Sleep(time.Second)
		expect("at the end", plan{}, "[9/TCP]")
		expect("with another filter", plan{}, "[9/TCP]", filter)
		expect("while leaving", plan{leaving: true}, "[]")
	})
}
