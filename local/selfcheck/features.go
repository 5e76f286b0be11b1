package selfcheck

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"trivet/client/rows/query"
	"trivet/internal/sys/socktable"
	"trivet/local/session/proctree"
)

// exitTimeout is the time that the descendants of a stopped command have to disappear.
const exitTimeout = 10 * time.Second

// features lists what every mode needs.
var features = []check{
	{
		name: "processes", run: checkProcesses,
		claim:  "a command starts, and its descendants end with it",
		effect: "trivet cannot run commands reliably",
		hint:   loopbackHint,
	},
	{
		name: "ports", run: checkPorts,
		claim:  "the listening ports of other programs are detected",
		effect: "trivet cannot tell whether your program listens",
		hint:   "intercepts work all the same, but start your program first: a warning about its port may be missing or wrong",
		minor:  true,
	},
	{
		name: "sql", run: func(ctx context.Context, _ Config) error { return query.Check(ctx) },
		claim:  "the SQL engine runs and can use temporary files",
		effect: "trivet module query does not work in full",
		hint:   "use a PostgreSQL sink, or run the query from a Linux machine",
		minor:  true,
	},
}

// startListener starts a probe that prints an address.
func startListener(ctx context.Context, task string) (*probe, netip.AddrPort, error) {
	p, err := startProbe(ctx, proctree.Options{}, task)
	if err != nil {
		return nil, netip.AddrPort{}, err
	}
	line, err := p.readLine()
	if err != nil {
		p.stop()
		return nil, netip.AddrPort{}, err
	}
	address, _ := netip.ParseAddrPort(line) // the caller fails on an invalid one
	return p, address, nil
}

func checkProcesses(ctx context.Context, _ Config) error {
	p, address, err := startListener(ctx, probeParent)
	if err != nil {
		return err
	}
	defer p.stop()
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address.String())
	if err != nil {
		return err
	}
	defer conn.Close() // ends a child that has survived
	p.stop()
	_ = conn.SetReadDeadline(time.Now().Add(exitTimeout))
	if _, err := conn.Read(make([]byte, 1)); errors.Is(err, os.ErrDeadlineExceeded) {
		return errors.New("the child of a stopped command kept running")
	}
	return nil
}

func checkPorts(ctx context.Context, _ Config) error {
	p, address, err := startListener(ctx, probeListen)
	if err != nil {
		return err
	}
	defer p.stop()
	bound, err := socktable.Listeners("tcp", address.Port())
	if err == nil && !slices.Contains(bound, address.Addr()) {
		return fmt.Errorf("the socket table lacks a listener on %s", address)
	}
	return err
}
