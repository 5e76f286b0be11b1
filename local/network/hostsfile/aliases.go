//go:build unix

package hostsfile

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os/exec"
	"strings"
)

// aliases is the network of macOS. It needs only ifconfig, so it is tested on any system.
type aliases struct {
	// run replaces runProgram in tests.
	run func(args ...string) (string, error)
	// prepared has the addresses that this session listens on.
	prepared map[netip.Addr]bool
	// recorded has the addresses in all sessions' records.
	recorded map[netip.Addr]bool
}

func runProgram(args ...string) (string, error) {
	out, err := exec.Command(args[0], args[1:]...).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", strings.Join(args, " "), err, strings.TrimSpace(string(out)))
	}
	return string(out), nil
}

func (a *aliases) ifconfig(args ...string) (string, error) {
	return a.run(append([]string{"/sbin/ifconfig", "lo0"}, args...)...)
}

func (a *aliases) open(string, map[string]bool) string {
	if a.run == nil {
		a.run = runProgram
	}
	return ""
}

// list returns the addresses of lo0 that are in the range of sessions.
func (a *aliases) list() (map[netip.Addr]bool, error) {
	out, err := a.ifconfig()
	addrs := make(map[netip.Addr]bool)
	for word := range strings.FieldsSeq(out) {
		if addr, err := netip.ParseAddr(word); err == nil && Range.Contains(addr) {
			addrs[addr] = true
		}
	}
	return addrs, err
}

func (a *aliases) prepare(addrs []netip.Addr) error {
	a.prepared = make(map[netip.Addr]bool)
	for _, addr := range addrs {
		a.prepared[addr] = true
	}
	_, err := a.addMissing()
	return err
}

// addMissing adds the prepared addresses that lo0 lacks, and returns the addresses that lo0 already had.
func (a *aliases) addMissing() (present map[netip.Addr]bool, err error) {
	present, err = a.list()
	for addr := range a.prepared {
		if err == nil && !present[addr] {
			_, err = a.ifconfig("alias", addr.String(), "netmask", "255.255.255.255")
		}
	}
	return present, err
}

// apply removes the addresses that no session uses, including addresses that a crash has left. It
// adds the addresses that another helper has removed between their preparation and their first record.
func (a *aliases) apply(_ []Redirect, all []Record) error {
	a.recorded = make(map[netip.Addr]bool)
	for _, r := range all {
		a.recorded[r.Addr] = true
	}
	present, err := a.addMissing()
	maps.DeleteFunc(present, func(addr netip.Addr, _ bool) bool { return a.prepared[addr] })
	return errors.Join(err, a.removeUnrecorded(present))
}

func (a *aliases) removeUnrecorded(addrs map[netip.Addr]bool) (err error) {
	for addr := range addrs {
		if !a.recorded[addr] {
			_, removeErr := a.ifconfig("-alias", addr.String())
			err = errors.Join(err, removeErr)
		}
	}
	return err
}

func (*aliases) isIntact() bool { return true }

// flushCache follows Apple's advice. The resolver also notices a change by itself.
func (a *aliases) flushCache() {
	_, _ = a.run("/usr/bin/dscacheutil", "-flushcache")
	_, _ = a.run("/usr/bin/killall", "-HUP", "mDNSResponder")
}

func (a *aliases) close() error { return a.removeUnrecorded(a.prepared) }
