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
)

// obliging does what it is asked.
type obliging struct{}

func (obliging) Welcome(int) (Welcome, *os.File, error) {
	return Welcome{Settings: json.RawMessage("{}")}, nil, nil
}

func (obliging) Attach(_ context.Context, r Request) (Attached, []*os.File, error) {
	if r.UID == "" {
		return Attached{}, nil, errors.New("no pod")
	}
	return Attached{Backend: "proxy"}, nil, nil
}
func (obliging) Detach(string) error { return nil }
func (obliging) Beat()               {}
func (obliging) Status(Status)       {}
func (obliging) Ready()              {}
func (obliging) Retired([]string)    {}
func (obliging) Pass(process string, _ *os.File, _ []byte) error {
	return errors.New("no process " + process)
}
func (obliging) Listen() (*os.File, error) { return nil, nil }

// FuzzPacket: a packet is refused or is a message, which travels as it was read
// and is answered or refused.
func FuzzPacket(f *testing.F) {
	for _, s := range []string{
		`{"kind":"hello","hello":{"version":1,"pid":7}}`, `{"kind":"hello"}`, `{"kind":"attach","id":3,"attach":{"uid":"u","net":{}}}`,
		`{"kind":"attach"}`, `{"kind":"pass","id":5,"process":"p","first":"AA=="}`, `{"kind":"listen","id":6}`, `{"kind":"retired","sessions":["a"]}`,
		`{"kind":"detach","id":4,"detach":"u"}`, `{"kind":"beat"}`, `{"kind":"status","status":{"agents":2}}`,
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
			return // an empty packet is the end
		}
		if _, _, err := peer.c.WriteMsgUnix(data, nil, nil); err != nil {
			t.Fatal(err)
		}
		m, files, err := server.conn.read()
		if err != nil {
			if errors.Is(err, io.EOF) || json.Valid(data) && json.Unmarshal(data, new(message)) == nil {
				t.Errorf("%q is refused: %v", data, err)
			}
			return
		}
		if len(files) > 0 {
			t.Fatalf("%d descriptors out of nothing", len(files))
		}
		// A message may grow by what JSON escapes.
		if err := peer.write(m, nil); err == nil {
			back, _, err := server.conn.read()
			if err != nil {
				t.Fatalf("%q does not travel: %v", data, err)
			}
			if diff := cmp.Diff(encoded(t, m), encoded(t, back)); diff != "" {
				t.Errorf("%q changes on its way (-want +got):\n%s", data, diff)
			}
		}
		if server.answer(t.Context(), obliging{}, m, nil) != nil {
			return
		}
		if asks := m.Kind == kindHello || m.Kind == kindAttach || m.Kind == kindDetach || m.Kind == kindPass || m.Kind == kindListen; asks {
			reply, _, err := peer.read()
			if err != nil || reply.ID != m.ID {
				t.Errorf("%q is answered by %+v, %v", data, reply, err)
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

// unread is how many bytes wait on a connection.
func unread(c *conn) (n int, err error) {
	raw, err := c.c.SyscallConn()
	if err != nil {
		return 0, err
	}
	var asked error
	err = raw.Control(func(fd uintptr) { n, asked = unix.IoctlGetInt(int(fd), unix.TIOCINQ) })
	return n, errors.Join(err, asked)
}
