//go:build linux

package sklookup

import (
	"bufio"
	"context"
	"fmt"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	"trivet/node/traffic/steal"

	"go.uber.org/goleak"

	"trivet/test/kit/stealtest"
)

func TestMain(m *testing.M) {
	mode := os.Getenv(stealtest.ModeEnv)
	if spec, ok := strings.CutPrefix(mode, "app "); ok {
		appMain(spec)
		return
	}
	if mode != "" {
		childMain(mode)
		return
	}
	goleak.VerifyTestMain(m)
}

// childMain simulates a traffic process: it arms port 8080, prints "ready" and
// sends heartbeats. It accepts connections only in mode "serve".
func childMain(mode string) {
	die := func(err error) {
		fmt.Fprintln(os.Stderr, "child:", err)
		os.Exit(1)
	}
	list := make([]*os.File, FileCount)
	for i := range list {
		list[i] = os.NewFile(uintptr(3+i), fmt.Sprintf("inherited %d", i))
	}
	files, err := FilesFrom(list)
	if err != nil {
		die(err)
	}
	w, err := Adopt(files)
	if err != nil {
		die(err)
	}
	beat, err := AdoptBeat(os.NewFile(3+FileCount, "heartbeat"))
	if err != nil {
		die(err)
	}
	for _, k := range steal.AnyAddress(8080) {
		if err := w.Arm(k); err != nil {
			die(err)
		}
	}
	if err := beat.Write(); err != nil {
		die(err)
	}
	if mode == "serve" {
		go func() {
			for {
				conn, err := w.Listener().Accept()
				if err != nil {
					die(err)
				}
				go stealtest.ServeConn(conn, fmt.Sprintf("child %d at %v", os.Getpid(), steal.OriginalDst(conn)))
			}
		}()
	}
	fmt.Println("ready")
	for range time.Tick(50 * time.Millisecond) {
		if err := beat.Write(); err != nil {
			die(err)
		}
	}
}

// appMain runs an application that responds with the peer addresses from accept and
// getpeername.
func appMain(spec string) {
	die := func(err error) {
		fmt.Fprintln(os.Stderr, "app:", err)
		os.Exit(1)
	}
	f := strings.Split(spec, " ")
	ns, err := netns.Open(f[0])
	if err != nil {
		die(err)
	}
	ln, err := netns.Listen(context.Background(), ns, f[1], f[2])
	if err != nil {
		die(err)
	}
	file, err := ln.File()
	if err != nil {
		die(err)
	}
	defer file.Close()
	listener := int(file.Fd()) // Fd makes it blocking
	fmt.Println("ready")
	for {
		fd, accepted, err := unix.Accept4(listener, unix.SOCK_CLOEXEC)
		if err != nil {
			die(err)
		}
		go servePeerAddrs(fd, accepted)
	}
}

func servePeerAddrs(fd int, accepted unix.Sockaddr) {
	f := os.NewFile(uintptr(fd), "conn")
	defer f.Close()
	lines := bufio.NewScanner(f)
	for lines.Scan() {
		peer, err := unix.Getpeername(fd)
		if err != nil {
			return
		}
		fmt.Fprintf(f, "%v %v\n", address(accepted), address(peer))
	}
}

func address(sa unix.Sockaddr) netip.AddrPort {
	switch sa := sa.(type) {
	case *unix.SockaddrInet4:
		return netip.AddrPortFrom(netip.AddrFrom4(sa.Addr), uint16(sa.Port))
	case *unix.SockaddrInet6:
		return netip.AddrPortFrom(netip.AddrFrom16(sa.Addr), uint16(sa.Port))
	}
	return netip.AddrPort{}
}
