//go:build unix

package hostsfile

import (
	"errors"
	"maps"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/google/go-cmp/cmp"
)

const original = "127.0.0.1 localhost\r\n10.0.0.1 mine"

var addrA, addrB = netip.MustParseAddr("127.130.0.1"), netip.MustParseAddr("127.130.0.2")

// A machine has a hosts file, and the ifconfig of macOS.
type machine struct {
	t         *testing.T
	path, dir string

	mu  sync.Mutex
	lo0 map[string]bool // guarded by mu
}

func newMachine(t *testing.T) *machine {
	m := &machine{t: t, dir: t.TempDir(), lo0: map[string]bool{"127.0.0.1": true, "127.0.0.2": true}}
	m.path = filepath.Join(m.dir, "hosts")
	m.write(original)
	return m
}

func (m *machine) must(err error) {
	m.t.Helper()
	if err != nil {
		m.t.Fatal(err)
	}
}

func (m *machine) write(text string) { m.must(os.WriteFile(m.path, []byte(text), 0o644)) }

func (m *machine) read() string {
	data, err := os.ReadFile(m.path)
	m.must(err)
	return string(data)
}

func (m *machine) run(args ...string) (string, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case args[0] != "/sbin/ifconfig":
	case len(args) == 2:
		out := "lo0: flags=8049<UP,LOOPBACK,RUNNING,MULTICAST> mtu 16384\n\tinet6 ::1 prefixlen 128\n"
		for addr := range m.lo0 {
			out += "\tinet " + addr + " netmask 0xffffffff\n"
		}
		return out, nil
	case args[2] == "alias":
		m.lo0[args[3]] = true
	case !m.lo0[args[3]]:
		return "", errors.New("can't assign requested address")
	default:
		delete(m.lo0, args[3])
	}
	return "", nil
}

// start returns a session whose helper runs in this process.
func (m *machine) start() *Helper {
	ln, err := net.Listen("unix", filepath.Join(m.dir, "s"))
	m.must(err)
	defer ln.Close()
	ours, err := net.Dial("unix", ln.Addr().String())
	m.must(err)
	theirs, err := ln.Accept()
	m.must(err)
	var wg sync.WaitGroup
	wg.Go(func() {
		defer theirs.Close()
		(&server{path: m.path, dir: m.dir, network: &aliases{run: m.run}}).serve(theirs)
	})
	m.t.Cleanup(func() { _ = ours.Close(); wg.Wait() })
	h, err := greet(ours)
	m.must(err)
	return h
}

func (m *machine) publish(h *Helper, addr netip.Addr, names ...string) map[string]Cause {
	m.t.Helper()
	var state State
	for _, name := range names {
		state.Records = append(state.Records, Record{Addr: addr, Name: name})
	}
	m.must(h.Prepare([]netip.Addr{addr}))
	refused, err := h.Publish(state)
	m.must(err)
	return refused
}

// expect checks the records as NAME=LAST_BYTE, and the last bytes of the aliases.
func (m *machine) expect(records, aliases string) {
	m.t.Helper()
	f, err := Read(m.path)
	m.must(err)
	var got []string
	for _, r := range f.Records {
		got = append(got, r.Name+"="+strings.TrimPrefix(r.Addr.String(), "127.130.0."))
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	lo0 := strings.ReplaceAll(strings.Join(slices.Sorted(maps.Keys(m.lo0)), " "), "127.130.0.", "")
	if strings.Join(got, " ") != records || lo0 != strings.TrimSpace("127.0.0.1 127.0.0.2 "+aliases) {
		m.t.Errorf("got records %v and aliases %s, want %q and %q", got, lo0, records, aliases)
	}
	if records == "" && m.read() != original {
		m.t.Errorf("the hosts file has become %q", m.read())
	}
}

func TestHelperRefuses(t *testing.T) {
	m := newMachine(t)
	h := m.start()
	const injection = "a\n10.0.0.9 github.com"
	refused := m.publish(h, addrA, "web", "localhost", "github.com", injection, "mine")
	want := map[string]Cause{"localhost": CauseReserved, "github.com": CauseReserved, injection: CauseReserved, "mine": CauseDefined}
	if diff := cmp.Diff(want, refused); diff != "" {
		t.Error(diff)
	}
	for _, text := range []string{"127.0.0.1", "10.0.0.9", "::ffff:127.130.0.1"} {
		addr := netip.MustParseAddr(text)
		port := netip.AddrPortFrom(addr, 22)
		for _, req := range []request{
			{Prepare: []netip.Addr{addr}},
			{Bind: &port},
			{Publish: &State{Records: []Record{{Addr: addr, Name: "web"}}}},
			{Publish: &State{Redirects: []Redirect{{Port{"tcp", port}, 2222}}}},
		} {
			if _, err := h.call(req); err == nil || !strings.Contains(err.Error(), "is not in") {
				t.Errorf("%+v: %v, want a refusal", req, err)
			}
		}
	}
	m.expect("web=1", "1")
	m.must(h.Close())
	m.expect("", "")
}

func TestSessionsShareTheFile(t *testing.T) {
	m := newMachine(t)
	first, same, other := m.start(), m.start(), m.start()
	m.publish(first, addrA, "web")
	if refused := m.publish(same, addrA, "web"); len(refused) > 0 {
		t.Errorf("a session with the same Service: refused %v", refused)
	}
	if refused := m.publish(other, addrB, "web", "db"); refused["web"] != CauseTaken {
		t.Errorf("a session with another Service: refused %v", refused)
	}
	m.publish(first, addrA, "web")
	m.expect("web=1 web=1 db=2", "1 2")
	m.must(first.Close())
	m.expect("web=1 db=2", "1 2")
	m.must(same.Close())
	_, err := other.Repair()
	m.must(err)
	m.expect("db=2 web=2", "2")

	// A VPN client restores its copy of the file.
	m.write(original)
	_, err = other.Repair()
	m.must(err)
	m.expect("web=2 db=2", "2")
	m.must(other.Close())
	m.expect("", "")
}

func TestStartCleansUpAfterPowerLoss(t *testing.T) {
	m := newMachine(t)
	dead := m.start()
	m.publish(dead, addrA, "old")
	left := m.read()
	m.must(dead.Close())
	m.write(left)
	m.lo0[addrA.String()] = true
	m.expect("old=1", "1")
	m.start()
	m.expect("", "")
}
