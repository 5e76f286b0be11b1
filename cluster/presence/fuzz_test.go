package presence

import (
	"maps"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// FuzzView checks that the view reflects each server's latest report, even with
// invalid counts.
func FuzzView(f *testing.F) {
	f.Add([]byte{0, 1, 2, 3, 4, 5, 6, 7})
	f.Add([]byte{0xf0, 0x11, 0x22, 0x33, 0x0f})
	f.Fuzz(func(t *testing.T, data []byte) {
		type key struct{ server, session string }
		v := NewView()
		boots, model := make(map[string]string), make(map[key]Attachment)
		forget := func(server string) {
			maps.DeleteFunc(model, func(p key, _ Attachment) bool { return p.server == server })
		}
		for ; len(data) >= 4; data = data[4:] {
			server, session, boot := string('a'+data[0]%3), string('x'+data[0]>>2%3), string('0'+data[0]>>4%2)
			full := data[1]&1 != 0
			if data[1]&0xf0 == 0xf0 {
				v.Drop(server)
				forget(server)
				delete(boots, server)
				continue
			}
			a := Attachment{SessionID: session, DialStreams: int(int8(data[2])), WatchStreams: int(int8(data[3]))}
			v.Set(server, boot, full, []Attachment{a})
			if full || boots[server] != boot {
				forget(server)
			}
			boots[server] = boot
			delete(model, key{server, session})
			if a.DialStreams != 0 || a.WatchStreams != 0 {
				model[key{server, session}] = a
			}
		}
		for _, session := range []string{"x", "y", "z"} {
			attached, dial := []string(nil), []string{}
			for _, p := range slices.SortedFunc(maps.Keys(model), func(a, b key) int { return int(a.server[0]) - int(b.server[0]) }) {
				if p.session != session {
					continue
				}
				attached = append(attached, p.server)
				if model[p].DialStreams > 0 {
					dial = append(dial, p.server)
				}
			}
			if diff := cmp.Diff(attached, v.Servers(session)) + cmp.Diff(dial, v.DialServers(session)); diff != "" {
				t.Errorf("session %s (-want +got):\n%s", session, diff)
			}
		}
	})
}
