//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sync/errgroup"

	"trivet/client"
	"trivet/dev/launch"
	"trivet/internal/auth/provision"
	"trivet/internal/timing/retry"
)

const (
	metricOtherUser = "other user's ratio"
	metricTCPMemory = "TCP memory / pressure mark"

	// The second user intercepts secondPort of the sample.
	secondUser, secondPort = "second", 9002
)

// stallSuites measures the streams of two users beside stalled downloads of the first.
func stallSuites(window time.Duration) []tunnelSuite {
	metrics := append([]column{{metricOtherUser, ""}, {metricVersusAlone, ""}, {metricRate, "Gbit/s"}, {metricTCPMemory, ""}},
		perRole(metricMemory, "KiB")...)
	forBoth := func(t targetSpec) []targetSpec { return []targetSpec{t, t.of(subjectManager)} }
	fair := forBoth(atLeast(metricOtherUser, 0.8))
	bounded := []targetSpec{atMost(roleRelay.metric(metricMemory), 256), atMost(roleRelay.metric(metricMemory), 1024).of(subjectManager)}
	return []tunnelSuite{{
		// A second round would reuse the memory of the first.
		name: "stalled", manager: true, twoUsers: true, maxRounds: 1, metrics: metrics,
		cases: []tunnelCase{
			{"stalled, 500 unread", stall{streams: 500, mode: modeLeanFlood}.measure(window), slices.Concat(fair, bounded)},
			{"stalled, 500 unread, default buffers", stall{streams: 500, mode: modeFlood}.measure(window), nil},
		},
	}, {
		name: "stalled far away", link: longLink, manager: true, twoUsers: true, maxRounds: 3, programs: []string{"nft"}, metrics: metrics,
		cases: []tunnelCase{
			{
				"stalled, 48 fast at 50 ms", stall{streams: 48, mode: modeLeanFlood, fastFor: time.Second}.measure(window),
				slices.Concat(fair, forBoth(atLeast(metricRate, 0.05))),
			},
			{"stalled, 500 fast at 50 ms", stall{streams: 500, mode: modeLeanFlood, fastFor: time.Second}.measure(window), fair},
		},
	}}
}

// addSecondUser intercepts another port of the sample under another identity, on the testbed's path.
func (t *testbed) addSecondUser(ctx context.Context) error {
	credentials, issueErr := (&launch.Cluster{Dir: devDir(t.dir)}).Issue(provision.ClientsDir, secondUser)
	file, err := client.LoadFile(devConfigFile(t.dir))
	if err := errors.Join(issueErr, err); err != nil {
		return err
	}
	user := file.Contexts[0]
	user.Name, user.Credentials = secondUser, credentials
	if t.subject == subjectManager || t.subject == subjectCompareManager {
		c := t.newSampleClient(user.Servers[1]) // the first user's
		c.Credentials, c.Port = credentials, fmt.Sprint(secondPort)
		return t.startPlainClient(ctx, c)
	}
	file.Put(user)
	if err := file.Save(); err != nil {
		return err
	}
	return t.startIntercept(ctx, secondUser, fmt.Sprint(secondPort), "TRIVET_CONTEXT="+secondUser)
}

// asSecondUser returns a view of t whose callers reach the second user.
func (t *testbed) asSecondUser() *testbed {
	view := *t
	view.entry = netip.AddrPortFrom(netip.MustParseAddrPort(t.entry).Addr(), secondPort).String()
	return &view
}

// A stall is a number of downloads whose callers stop reading.
type stall struct {
	streams int
	mode    byte
	// fastFor is how long each caller reads first, which lets its window grow.
	fastFor time.Duration
}

// measure compares a stream of each user beside the stall with a lone one, and adds the memory for each stalled stream.
func (s stall) measure(window time.Duration) tunnelLoad {
	download := sendBulk(1, outbound, window)
	return func(ctx context.Context, t *testbed) (measurement, error) {
		alone, err := download(ctx, t.asSecondUser())
		if err != nil {
			return nil, err
		}
		if alone[metricRate] == 0 {
			return nil, errors.New("a lone stream made no progress")
		}
		before, err := t.usage()
		if err != nil {
			return nil, err
		}
		conns, err := s.start(t)
		defer time.Sleep(settleTime) // buffers drain before the next measurement
		defer resetAll(conns)
		if err != nil {
			return nil, err
		}
		if err := t.awaitStalled(ctx); err != nil {
			return nil, err
		}
		after, err := t.usage()
		if err != nil {
			return nil, err
		}
		m, err := measureBesideStall(ctx, t, download, alone[metricRate])
		if err != nil {
			return nil, err
		}
		m.addGrowth(before, after, float64(s.streams))
		return m, nil
	}
}

// measureBesideStall runs a download of each user. loneRate is that download's rate without the stall, in Gbit/s.
func measureBesideStall(ctx context.Context, t *testbed, download tunnelLoad, loneRate float64) (measurement, error) {
	own, err := download(ctx, t)
	if err != nil {
		return nil, err
	}
	other, err := download(ctx, t.asSecondUser())
	if err != nil {
		return nil, err
	}
	pressure, err := readTCPPressure()
	if err != nil {
		return nil, err
	}
	return measurement{
		metricOtherUser: other[metricRate] / loneRate, metricVersusAlone: own[metricRate] / loneRate,
		metricRate: own[metricRate], metricTCPMemory: pressure,
	}, nil
}

// start returns the connections once nobody reads them. The caller must close them even if it fails.
func (s stall) start(t *testbed) ([]*net.TCPConn, error) {
	// The fewer streams share the link, the larger their windows grow.
	const batches = 6
	conns := make([]*net.TCPConn, s.streams)
	var g errgroup.Group
	g.SetLimit(s.streams/batches + 1)
	for i := range conns {
		g.Go(func() (err error) {
			conns[i], err = t.entryHost.openStream(t.entry, s.mode, i)
			if err != nil {
				return err
			}
			return s.readFast(conns[i])
		})
	}
	err := g.Wait()
	return slices.DeleteFunc(conns, func(c *net.TCPConn) bool { return c == nil }), err
}

// readFast reads a download for s.fastFor.
func (s stall) readFast(conn *net.TCPConn) error {
	if s.mode == modeLeanFlood {
		if err := conn.SetReadBuffer(leanBuffer); err != nil {
			return err
		}
	}
	_ = conn.SetReadDeadline(time.Now().Add(s.fastFor)) // if this fails, so does the read
	if _, err := io.Copy(io.Discard, conn); !errors.Is(err, os.ErrDeadlineExceeded) {
		return errors.Join(errors.New("a download ended early"), err)
	}
	return nil
}

// awaitStalled waits until the application can write no more. Before that, the streams compete for the link and the CPUs.
func (t *testbed) awaitStalled(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, connTimeout)
	defer cancel()
	t.takeSent()
	for {
		if err := retry.Sleep(ctx, stallTime); err != nil {
			return fmt.Errorf("wait for the streams to stall: %w", err)
		}
		if first, others := t.takeSent(); first+others == 0 {
			return nil
		}
	}
}

// readTCPPressure returns the memory of the machine's TCP sockets, divided by the amount at which the kernel
// begins to shrink their buffers. It returns 0 in a container that hides that amount.
func readTCPPressure() (float64, error) {
	fs, err := procfs.NewDefaultFS()
	if err != nil {
		return 0, err
	}
	marks, marksErr := fs.SysctlInts("net.ipv4.tcp_mem")
	if errors.Is(marksErr, os.ErrNotExist) {
		return 0, nil
	}
	stat, err := fs.NetSockstat()
	if err := errors.Join(marksErr, err); err != nil {
		return 0, err
	}
	for _, p := range stat.Protocols {
		if p.Protocol == "TCP" && p.Mem != nil {
			return float64(*p.Mem) / float64(marks[1]), nil
		}
	}
	return 0, errors.New("the kernel does not report TCP's memory")
}
