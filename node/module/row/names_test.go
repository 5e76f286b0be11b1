//go:build linux

package row

import (
	"encoding/binary"
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/internal/module/modbundle"
	"trivet/rowset"
)

func TestNames(t *testing.T) {
	type column = modbundle.Column
	flags := column{Flags: true, Enum: map[string]string{"1": "A", "2": "B", "4": "C", "6": "BC"}}
	check := func(c column, n int, want string) {
		t.Helper()
		c.Name, c.Type = "n", "i32"
		m := new(modbundle.Manifest)
		m.Columns = []column{c}
		data := NewDecoder(m, 0).AppendRow(nil, binary.LittleEndian.AppendUint32(nil, uint32(n)))
		for row := range (rowset.Block{Columns: m.Schema(), Len: 1, Data: data}).Rows() {
			if got := string(row[1].Bytes); got != want {
				t.Errorf("%+v names %d %q, want %q", c, n, got, want)
			}
		}
	}
	check(column{Names: modbundle.ErrnoNames}, 2, "ENOENT")
	check(column{Names: modbundle.ErrnoNames}, -13, "EACCES")
	check(column{Names: modbundle.ErrnoNames}, 200, "200")
	check(column{Names: modbundle.SignalNames}, 9, "SIGKILL")
	for n, name := range map[int]string{unix.SYS_READ: "read", unix.SYS_WAIT4: "wait4", unix.SYS_RSEQ: "rseq", unix.SYS_CLONE3: "clone3"} {
		check(column{Names: modbundle.SyscallNames}, n, name)
	}
	check(column{Names: modbundle.OpenFlagNames, Flags: true}, unix.O_WRONLY|unix.O_DIRECT, "O_WRONLY|O_DIRECT")
	check(flags, 0, "")
	check(flags, 7, "BC|A")
	check(flags, -0x7fffffff, "A|0x80000000")
	check(column{Names: "enum:pid_type", Enum: map[string]string{"0": "OURS"}}, 0, "OURS")
	if _, err := os.Stat("/sys/kernel/btf/vmlinux"); err == nil {
		check(column{Names: "enum:pid_type", Enum: map[string]string{"1": "PIDTYPE_PGID"}}, 1, "PIDTYPE_TGID") // as before Linux 4.19
	}
}
