//go:build e2e

package bench

import (
	"io"
	"slices"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/netsim"
)

func startTestbed(t *testing.T, subject string, s tunnelSuite) *testbed {
	t.Helper()
	netnstest.Require(t)
	bed := &testbed{subject: subject, logf: t.Logf}
	if isOwn(subject) {
		bed.exe = harness.Binary(t)
	}
	dir := t.TempDir()
	t.Cleanup(func() {
		if err := bed.Stop(); err != nil {
			t.Error(err)
		}
	})
	if err := bed.start(t.Context(), dir, s); err != nil {
		t.Fatal(err)
	}
	return bed
}

// The testbed drives command lines, so a change to one of them can break it.
func TestSubjectsCarryData(t *testing.T) {
	needs.Machine(t)
	subjects := slices.Concat([]string{subjectTrivet, subjectDirect, subjectManager, subjectHAProxy}, otherContractPaths, otherTunnels)
	for _, subject := range subjects {
		if missing := missingProgram(subjectPrograms[subject]...); missing != "" {
			t.Logf("%s is not tested: %s is not installed", subject, missing)
			continue
		}
		t.Run(subject, func(t *testing.T) {
			bed := startTestbed(t, subject, tunnelSuite{})
			conns, err := bed.openStreams(modeEcho, 1)
			if err != nil {
				t.Fatal(err)
			}
			defer resetAll(conns)
			data := make([]byte, 1<<20)
			go func() { _, _ = conns[0].Write(data) }() // a failure shows in the echo
			if n, err := io.ReadFull(conns[0], make([]byte, len(data))); err != nil {
				t.Errorf("%d bytes were echoed: %v", n, err)
			}
			if _, err := bed.usage(); err != nil {
				t.Error(err)
			}
		})
	}
}

func TestLinkDelaysPackets(t *testing.T) {
	bed := startTestbed(t, subjectTCP, tunnelSuite{link: lossyLink})
	for _, direction := range []byte{inbound, outbound} {
		if _, err := sendBulk(2, direction, time.Millisecond)(t.Context(), bed); err != nil {
			t.Error(err)
		}
	}
	if c := bed.net.Counters()[netsim.Pair{From: "cluster", To: "laptop"}]; c.Waited == 0 {
		t.Errorf("no packet was delayed: %+v", c)
	}
}
