//go:build e2e

package takeover

import (
	"errors"
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/net/http2"

	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockutil"
	"trivet/test/kit/netnstest"
)

// connectPairs returns a function that makes a connection in a namespace, to port 80.
func connectPairs(t *testing.T, ns *netns.Handle) func(host string) (caller, server *net.TCPConn) {
	ln, err := netns.Listen(t.Context(), ns, "tcp", "[::]:80")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { ln.Close() })
	return func(host string) (_, _ *net.TCPConn) {
		caller, dialErr := netns.Dial(t.Context(), ns, "tcp", net.JoinHostPort(host, "80"), nil)
		server, acceptErr := ln.AcceptTCP()
		if err := errors.Join(dialErr, acceptErr); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _, _ = caller.Close(), server.Close() })
		_ = caller.SetDeadline(time.Now().Add(time.Minute))
		return caller.(*net.TCPConn), server
	}
}

// The server never pauses, and writes each large frame in two parts.
func TestGoAwayLandsBetweenFrames(t *testing.T) {
	t.Parallel()
	ns := netnstest.New(t).NS
	connect, r := connectPairs(t, ns), NewReconnector(80, func() {})
	var callers, running sync.WaitGroup
	t.Cleanup(running.Wait)
	payload := strings.Repeat("x", 10_000)
	for i := range 16 {
		caller, server := connect(hosts[i%2])
		r.Add(caller.LocalAddr().(*net.TCPAddr).AddrPort(), func() (int, error) { return sockutil.Dup(server) })
		go func() {
			for in := http2.NewFramer(nil, server); ; {
				request, err := in.ReadFrame()
				if err != nil {
					return
				}
				id := request.Header().StreamID
				if request.Header().Type != http2.FrameData {
					continue
				}
				response := makeFrame(http2.FrameHeaders, http2.FlagHeadersEndHeaders, id, "\x88") + makeFrame(http2.FrameData, 1, id, payload)
				_, _ = io.WriteString(server, response[:4096])
				_, _ = io.WriteString(server, response[4096:])
			}
		}()
		callers.Go(func() {
			in := http2.NewFramer(nil, caller)
			for id := uint32(1); ; {
				head := makeFrame(http2.FrameHeaders, http2.FlagHeadersEndHeaders, id, "\x83\x86\x84")
				_, _ = io.WriteString(caller, head+makeFrame(http2.FrameData, 1, id, "{}"))
				for id += 2; ; {
					frame, err := in.ReadFrame()
					data, isData := frame.(*http2.DataFrame)
					if err != nil || (isData && string(data.Data()) != payload) {
						t.Errorf("the stream is corrupt: %v, %v", frame, err)
						return
					} else if frame.Header().Type == http2.FrameGoAway {
						return
					} else if isData {
						break
					}
				}
			}
		})
	}
	running.Go(func() {
		open := func() (*netns.Handle, error) {
			f, err := ns.File()
			if err != nil {
				return nil, err
			}
			return netns.FromFile(f)
		}
		if err := r.Run(t.Context(), open); err != nil {
			t.Error(err)
		}
	})
	callers.Wait()
}

func TestGoAwayIsRefusedElsewhere(t *testing.T) {
	t.Parallel()
	caller, server := connectPairs(t, netnstest.New(t).NS)(hosts[0])
	r := NewReconnector(80, nil)
	if err := r.writeGoAway(func() (int, error) { return sockutil.Dup(server) }, 0); !errors.Is(err, ErrBusy) {
		t.Fatalf("writeGoAway() = %v, want ErrBusy", err)
	}
	_, _ = io.WriteString(server, "own")
	server.Close()
	if got, err := io.ReadAll(caller); string(got) != "own" {
		t.Errorf("the caller got %q, %v", got, err)
	}
}
