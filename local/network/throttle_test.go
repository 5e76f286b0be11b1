package network

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"
)

func TestRepeatedFailureWarnsOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shown := 0
		warn := Throttle(func(error) { shown++ })
		fail := func(port int) { warn(fmt.Errorf("read udp 10.0.0.1:%d->10.0.0.2:53: i/o timeout", port)) }
		for port := range 20 {
			fail(port)
			time.Sleep(15 * time.Second)
		}
		if shown != 1 {
			t.Errorf("an outage of five minutes caused %d warnings, want 1", shown)
		}
		time.Sleep(repeatInterval)
		fail(1)
		if shown != 2 {
			t.Errorf("two outages caused %d warnings, want 2", shown)
		}
	})
}
