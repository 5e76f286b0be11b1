//go:build e2e

package foreign

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/internal/module/modbundle"
	"trivet/internal/module/modinfer"
)

type params = map[string]modbundle.Literal

// An activity causes events and returns the values of the expected rows.
type activity func(t *testing.T) Row

// runCommand returns the PID of a command that has ended.
func runCommand(t *testing.T, input string, args ...string) int {
	t.Helper()
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Stdin, cmd.Env = strings.NewReader(input), []string{"HISTFILE=/dev/null"}
	cmd.SysProcAttr = &unix.SysProcAttr{Setsid: true}
	err := cmd.Run()
	if cmd.Process == nil {
		t.Fatal(err)
	}
	return cmd.Process.Pid
}

// exchange sends ten messages to 127.0.0.7 and returns the client's and server's ports.
func exchange(t *testing.T) (from, to int) {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.7:0")
	must(t, err)
	defer ln.Close()
	client, err := net.Dial("tcp", ln.Addr().String())
	must(t, err)
	server, err := ln.Accept()
	must(t, err)
	for range 10 {
		_, err = client.Write([]byte{0})
		must(t, err)
		_, err = io.CopyN(server, server, 1)
		must(t, err)
		_, err = client.Read([]byte{0})
		must(t, err)
	}
	// Close alone ends no connection while a child of a parallel test has the descriptors.
	must(t, errors.Join(client.(*net.TCPConn).CloseWrite(), server.(*net.TCPConn).CloseWrite(), client.Close(), server.Close()))
	return client.LocalAddr().(*net.TCPAddr).Port, ln.Addr().(*net.TCPAddr).Port
}

func connect(t *testing.T) Row {
	from, to := exchange(t)
	return Row{"saddr": "127.0.0.1", "daddr": "127.0.0.7", "sport": from, "dport": to}
}

func sendPackets(want Row) activity {
	return func(t *testing.T) Row { exchange(t); return want }
}

// block runs a process that leaves the CPU for 20 ms.
func block(pidColumn string, want Row) activity {
	return func(t *testing.T) Row {
		want[pidColumn] = runCommand(t, "", "sleep", "0.02")
		return want
	}
}

// accessMissing makes a system call fail on a path.
func accessMissing(column string, call func(path string)) activity {
	return func(t *testing.T) Row {
		path := filepath.Join(t.TempDir(), "missing")
		call(path)
		return Row{"pid": os.Getpid(), "ret": -int(unix.ENOENT), column: path}
	}
}

func typeLine(column string) activity {
	return func(t *testing.T) Row {
		return Row{"pid": runCommand(t, "exit 3\n", "bash", "--norc", "-i"), column: "exit 3"}
	}
}

const tcpLifeManifest = `columns:
  - {name: saddr, type: ip, family: family}
  - {name: daddr, type: ip, family: family}
  - {name: sport, type: u16, offset: 68}
  - {name: dport, type: u16}
  - {name: family, type: u16, hidden: true}
`

func literal(n int) modbundle.Literal { return modbundle.Literal(fmt.Sprint(n)) }

var self = literal(os.Getpid())

var programs = []struct {
	name  string
	flags modinfer.Overrides
	act   activity
	// The sum of column, or the number of expected rows, is between low and high.
	column    string
	low, high uint64
}{
	// Perf event arrays.
	{name: "execsnoop", low: 1, high: 1, act: func(t *testing.T) Row {
		return Row{"pid": runCommand(t, "", "/bin/true", "a", "", "b\xff"), "ppid": self, "comm": "true", "args": "/bin/true a '' b\xff"}
	}},
	{name: "sigsnoop", flags: modinfer.Overrides{Programs: []string{"sig_trace"}}, low: 1, high: 1, act: func(t *testing.T) Row {
		pid := runCommand(t, "", "sh", "-c", "kill -USR1 $$")
		return Row{"pid": pid, "tpid": pid, "sig": int(unix.SIGUSR1), "comm": "sh"}
	}},
	{name: "exitsnoop", low: 1, high: 1, act: func(t *testing.T) Row {
		return Row{"pid": runCommand(t, "", "sh", "-c", "exit 7"), "ppid": self, "exit_code": 7, "comm": "sh"}
	}},
	{
		name: "opensnoop", flags: modinfer.Overrides{Params: params{"targ_tgid": self, "targ_uid": "0"}}, low: 1, high: 1,
		act: accessMissing("fname", func(path string) { _, _ = os.ReadFile(path) }),
	},
	{
		name: "statsnoop", flags: modinfer.Overrides{Params: params{"target_pid": self}}, low: 1, high: 1,
		act: accessMissing("pathname", func(path string) { _ = unix.Statfs(path, new(unix.Statfs_t)) }),
	},
	{name: "tcplife", flags: modinfer.Overrides{Manifest: []byte(tcpLifeManifest)}, act: connect, low: 1, high: 1},
	{name: "tcplife", act: connect, low: 1, high: 1},
	{name: "tcpstates", low: 1, high: 1, act: func(t *testing.T) Row {
		from, to := exchange(t)
		return Row{"daddr": "127.0.0.7", "sport": from, "dport": to, "oldstate": unix.BPF_TCP_SYN_SENT, "newstate": unix.BPF_TCP_ESTABLISHED}
	}},
	{name: "bashreadline", flags: modinfer.Overrides{Targets: []string{"/bin/bash"}}, act: typeLine("str"), low: 1, high: 1},
	{name: "cilium-uretprobe", flags: modinfer.Overrides{Targets: []string{"/bin/bash:readline"}}, act: typeLine("line"), low: 1, high: 1},

	// Ring buffers.
	{
		name: "mountsnoop", low: 1, high: 1,
		act: accessMissing("dest", func(path string) { _ = unix.Mount("none", path, "tmpfs", 0, "") }),
	},
	{name: "cilium-tcprtt_sockops", flags: modinfer.Overrides{Privileged: true}, act: connect, low: 1, high: unbounded},

	// Maps and variables.
	{name: "syscount", flags: modinfer.Overrides{Params: params{"filter_pid": self}}, column: "count", low: 1234, high: 1234, act: func(*testing.T) Row {
		for range 1234 {
			_, _ = unix.Getpriority(unix.PRIO_PROCESS, 0)
		}
		return Row{"key": unix.SYS_GETPRIORITY}
	}},
	{
		name: "runqlat", flags: modinfer.Overrides{Params: params{"targ_per_process": "true"}},
		act: block("key", Row{}), column: "count", low: 1, high: 1000,
	},
	{
		// Without targ_offcpu, this program counts a process only when it is preempted.
		name: "cpudist", flags: modinfer.Overrides{Params: params{"targ_per_process": "true", "targ_offcpu": "true"}},
		act: block("key", Row{}), column: "count", low: 1, high: 1000,
	},
	{
		name: "offcputime", flags: modinfer.Overrides{Params: params{"targ_tgid": self}}, column: "delta", low: 1, high: unbounded,
		act: func(*testing.T) Row {
			for range 20 {
				_ = unix.Nanosleep(&unix.Timespec{Nsec: 1e6}, nil)
			}
			return Row{"tgid": self, "kern_stack_id": regexp.MustCompile(`nanosleep.*;schedule`)}
		},
	},
	{name: "softirqs", act: sendPackets(Row{"key": 3 /* NET_RX */}), column: "counts", low: 10, high: unbounded},
	{name: "cilium-tracepoint_in_c", act: func(t *testing.T) Row { runCommand(t, "", "true"); return nil }, column: "value", low: 10, high: unbounded},
	{name: "cilium-cgroup_skb", flags: modinfer.Overrides{Privileged: true}, act: sendPackets(nil), column: "value", low: 20, high: unbounded},
	{
		name: "cilium-tcx", flags: modinfer.Overrides{Privileged: true, Targets: []string{"lo"}},
		act: sendPackets(nil), column: "egress_pkt_count", low: 20, high: unbounded,
	},
}

func TestPrograms(t *testing.T) {
	t.Parallel()
	for _, c := range programs {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			object := Object(t, c.name)
			b, err := Resolve(object, c.flags)
			must(t, err)
			again, err := modinfer.Resolve(b, modinfer.Options{})
			must(t, err)
			if string(again.Source) != string(b.Source) {
				t.Errorf("the complete manifest\n%s\nresolves to\n%s", b.Source, again.Source)
			}
			var rows Rows
			w := start(t, b, rows.Append)
			want := c.act(t)
			stop(t, w)
			rows.Check(t, c.column, want, c.low, c.high)
		})
	}
}
