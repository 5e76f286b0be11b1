//go:build e2e

package relay

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"testing"

	"trivet/internal/auth/ticket"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// An idle stream uses two descriptors; its memory use is only logged. IDLE_STREAMS
// sets the number of streams.
func TestIdleStreamCost(t *testing.T) {
	needs.Proof(t)
	streams := 500
	if n, err := strconv.Atoi(os.Getenv("IDLE_STREAMS")); err == nil {
		streams = n
	}
	fx, pid, _ := startChild(t, 1<<20)
	used := func() (memory, descriptors int) {
		fields, err := os.ReadFile(fmt.Sprintf("/proc/%d/statm", pid))
		if err != nil {
			t.Fatal(err)
		}
		pages, err := strconv.Atoi(strings.Fields(string(fields))[1])
		if err != nil {
			t.Fatal(err)
		}
		fds, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", pid))
		if err != nil {
			t.Fatal(err)
		}
		return pages * os.Getpagesize(), len(fds)
	}
	var memory, descriptors int
	for i := range streams + 1 {
		client, server, reply := fx.pair(fmt.Sprint("n", i))
		if reply != ticket.Joined || readStatus(t, server) != ticket.Joined {
			t.Fatalf("stream %d: %s", i, reply)
		}
		echo(t, client, server)
		if i == 0 {
			// The baseline includes one-time allocations.
			memory, descriptors = used()
		}
	}
	var after int
	wait.Until(t, "two descriptors per stream plus idle pipes", func() bool {
		_, after = used()
		return after-descriptors <= 2*streams+2*maxIdlePipes
	})
	now, _ := used()
	t.Logf("%d idle streams: %d bytes each, %d descriptors", streams, (now-memory)/streams, after-descriptors)
}
