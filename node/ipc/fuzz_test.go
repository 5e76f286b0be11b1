//go:build linux

package ipc

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"os"
	"testing"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sys/unix"

	"trivet/internal/health"
	"trivet/internal/runtime/selfprofile"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// nopHandler is a TrafficHandler without side effects.
type nopHandler struct{}

func (nopHandler) Welcome() (Welcome, *os.File, error) {
	return Welcome{Settings: json.RawMessage("{}")}, nil, nil
}

func (nopHandler) Attach(_ context.Context, r AttachRequest) (Attached, []*os.File, error) {
	if r.UID == "" {
		return Attached{}, nil, errors.New("no pod")
	}
	return Attached{Backend: "proxy"}, nil, nil
}
func (nopHandler) Detach(string) error                 { return nil }
func (nopHandler) ReportBug(health.Check, string)      {}
func (nopHandler) Heartbeat()                          {}
func (nopHandler) Status(Status)                       {}
func (nopHandler) Ready()                              {}
func (nopHandler) Retired()                            {}
func (nopHandler) Processes(context.Context) []Process { return nil }
func (nopHandler) Listen() (*os.File, error)           { return nil, nil }

// FuzzPacket checks that a packet is either rejected or round-trips, and that each
// request gets exactly one response.
func FuzzPacket(f *testing.F) {
	for _, s := range []string{
		`{"kind":"hello"}`, `{"kind":"attach","id":3,"attach":{"uid":"u","net":{}}}`,
		`{"kind":"attach"}`, `{"kind":"pass","id":5,"process":"p","first":"AA=="}`, `{"kind":"listen","id":6}`, `{"kind":"retired"}`,
		`{"kind":"detach","id":4,"detach":"u"}`, `{"kind":"heartbeat"}`, `{"kind":"status","status":{"agents":2}}`,
		`{"kind":"welcome","welcome":{"settings":{"a":1}}}`, `{`, `null`, `[]`,
	} {
		f.Add([]byte(s))
	}
	open := func() (*Server, *conn) {
		server, file, err := Pair()
		if err != nil {
			f.Fatal(err)
		}
		peer, err := newConn(file)
		if err != nil {
			f.Fatal(err)
		}
		return server, peer
	}
	server, peer := open()
	f.Cleanup(func() {
		if err := errors.Join(server.Close(), peer.close()); err != nil {
			f.Error(err)
		}
	})
	f.Fuzz(func(t *testing.T, data []byte) {
		if len(data) == 0 || len(data) > maxPacket {
			return // an empty packet means EOF
		}
		if _, _, err := peer.c.WriteMsgUnix(data, nil, nil); err != nil {
			t.Fatal(err)
		}
		m, files, err := server.conn.read()
		if err != nil {
			if errors.Is(err, io.EOF) || (json.Valid(data) && json.Unmarshal(data, new(message)) == nil) {
				t.Errorf("read rejected valid packet %q: %v", data, err)
			}
			return
		}
		if len(files) > 0 {
			t.Fatalf("received %d descriptors, want none", len(files))
		}
		// JSON escaping can push the message over the size limit.
		if err := peer.write(m, nil); err == nil {
			back, _, err := server.conn.read()
			if err != nil {
				t.Fatalf("round trip of %q: %v", data, err)
			}
			if diff := cmp.Diff(encoded(t, m), encoded(t, back)); diff != "" {
				t.Errorf("round trip of %q (-want +got):\n%s", data, diff)
			}
		}
		if server.handle(t.Context(), nopHandler{}, m) != nil {
			return
		}
		if isRequest := m.Kind == kindHello || m.Kind == kindAttach || m.Kind == kindDetach || m.Kind == kindListen; isRequest {
			reply, _, err := peer.read()
			if err != nil || reply.ID != m.ID {
				t.Errorf("response to %q = %+v, %v; want the same ID", data, reply, err)
			}
		}
		if n, err := unread(peer); err != nil || n > 0 {
			t.Errorf("%q leaves %d bytes unread, %v", data, n, err)
		}
	})
}

func encoded(t *testing.T, m *message) string {
	t.Helper()
	data, err := json.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

// unread returns the number of bytes queued on c.
func unread(c *conn) (n int, err error) {
	raw, err := c.c.SyscallConn()
	if err != nil {
		return 0, err
	}
	var ioctlErr error
	err = raw.Control(func(fd uintptr) { n, ioctlErr = unix.IoctlGetInt(int(fd), unix.TIOCINQ) })
	return n, errors.Join(err, ioctlErr)
}

func (nopHandler) ProfileProcess(
	ctx context.Context, req *operatorv1.ProfileProcessRequest,
) (*operatorv1.ProfileProcessResponse, error) {
	return selfprofile.Take(ctx, req)
}
