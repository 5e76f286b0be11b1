//go:build linux

package stealtest

import (
	"os"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"
)

// Stats is struct stats of the sk_lookup program. It counts socket lookups: one per
// datagram, and usually one per connection.
type Stats struct {
	Stolen, Exempt, Stale, NoListener, AssignError, NotArmed uint64
}

// A handover is an sklookup.Handover, whose last file is the link.
type handover interface {
	List() []*os.File
	Close() error
}

// ReadStats returns the counters of the program of an sklookup.Attachment.
func ReadStats[H handover](t *testing.T, attachment interface{ Handover() (H, error) }) (s Stats) {
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("read the program's counters: %v", err)
		}
	}
	h, err := attachment.Handover()
	check(err)
	defer h.Close()
	files := h.List()
	fd, err := unix.FcntlInt(files[len(files)-1].Fd(), unix.F_DUPFD_CLOEXEC, 0)
	check(err)
	l, err := link.NewFromFD(fd)
	check(err)
	defer l.Close()
	linkInfo, err := l.Info()
	check(err)
	program, err := ebpf.NewProgramFromID(linkInfo.Program)
	check(err)
	defer program.Close()
	programInfo, err := program.Info()
	check(err)
	ids, _ := programInfo.MapIDs()
	for _, id := range ids {
		m, err := ebpf.NewMapFromID(id)
		check(err)
		defer m.Close()
		info, err := m.Info()
		check(err)
		if info.Name == "trivet_stats" {
			check(m.Lookup(uint32(0), &s))
			return s
		}
	}
	t.Fatal("the program has no map trivet_stats")
	return s
}
