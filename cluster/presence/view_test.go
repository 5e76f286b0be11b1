package presence

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/google/go-cmp/cmp"
)

func dial(session string, n int) Attachment { return Attachment{SessionID: session, DialStreams: n} }

func watch(session string, n int) Attachment { return Attachment{SessionID: session, WatchStreams: n} }

type recordingListener struct{ lines []string }

func (r *recordingListener) SetAttachments(server, boot string, full bool, atts []Attachment) {
	var s []string
	for _, a := range atts {
		s = append(s, fmt.Sprintf("%s:%d/%d/%v", a.SessionID, a.DialStreams, a.WatchStreams, a.EndedByPeer))
	}
	slices.Sort(s)
	r.lines = append(r.lines, fmt.Sprint(server, " ", boot, " ", full, " ", s))
}

func (r *recordingListener) DropServer(server string) { r.lines = append(r.lines, "drop "+server) }

func (r *recordingListener) expect(t *testing.T, want ...string) {
	t.Helper()
	if d := cmp.Diff(want, r.lines); d != "" {
		t.Errorf("listener calls (-want +got):\n%s", d)
	}
	r.lines = nil
}

func TestViewServers(t *testing.T) {
	v := NewView()
	v.Set("s1", "b1", true, []Attachment{dial("a", 1), watch("b", 1)})
	v.Set("s2", "b1", true, []Attachment{dial("a", 1)})
	check := func(session string, dials, all []string) {
		t.Helper()
		if got := v.DialServers(session); !slices.Equal(got, dials) {
			t.Errorf("dial streams of %s are on %v, want %v", session, got, dials)
		}
		if got := v.Servers(session); !slices.Equal(got, all) {
			t.Errorf("streams of %s are on %v, want %v", session, got, all)
		}
	}
	check("a", []string{"s1", "s2"}, []string{"s1", "s2"})
	check("b", nil, []string{"s1"})
	check("c", nil, nil)
	// A delta affects only the listed sessions.
	v.Set("s1", "b1", false, []Attachment{{SessionID: "a", EndedByPeer: true}})
	check("a", []string{"s2"}, []string{"s2"})
	check("b", nil, []string{"s1"})
	// A full report replaces the server's attachments.
	v.Set("s1", "b1", true, []Attachment{dial("c", 1)})
	check("b", nil, nil)
	check("c", []string{"s1"}, []string{"s1"})
	// So does a new boot ID, even in a delta.
	v.Set("s1", "b2", false, []Attachment{dial("d", 1)})
	check("c", nil, nil)
	check("d", []string{"s1"}, []string{"s1"})
	v.Drop("s1")
	check("d", nil, nil)
	check("a", []string{"s2"}, []string{"s2"})
}

func TestListener(t *testing.T) {
	v := NewView()
	v.Set("s1", "b1", true, []Attachment{dial("a", 1), watch("b", 2)})
	l := new(recordingListener)
	v.SetListener(l)
	l.expect(t, "s1 b1 true [a:1/0/false b:0/2/false]")
	v.Set("s1", "b1", false, []Attachment{{SessionID: "a", EndedByPeer: true}})
	l.expect(t, "s1 b1 false [a:0/0/true]")
	v.Set("s1", "b2", false, []Attachment{dial("a", 1)})
	l.expect(t, "s1 b2 true [a:1/0/false]")
	v.Drop("s1")
	v.Drop("s1") // already dropped
	v.Drop("s3") // unknown
	l.expect(t, "drop s1")
	v.SetListener(nil)
	v.Set("s1", "b2", true, nil)
	l.expect(t)
}

func TestWaitDialTarget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := NewView()
		tried := make(map[DialTarget]bool)
		wait := func() <-chan DialTarget {
			out := make(chan DialTarget, 1)
			go func() {
				if target, err := v.WaitDialTarget(t.Context(), "a", tried); err == nil {
					out <- target
				}
			}()
			synctest.Wait()
			return out
		}
		none := func(out <-chan DialTarget, desc string) {
			t.Helper()
			synctest.Wait()
			select {
			case target := <-out:
				t.Fatalf("%s: unexpected target %v", desc, target)
			default:
			}
		}
		out := wait()
		none(out, "no attachments")
		v.Set("s1", "b1", true, []Attachment{watch("a", 1)})
		none(out, "a watch stream cannot dial")
		v.Set("s2", "b1", true, []Attachment{dial("other", 1)})
		none(out, "another session")
		v.Set("s2", "b1", false, []Attachment{dial("a", 1)})
		first := <-out
		if first.Server != "s2" {
			t.Fatalf("target = %v, want s2", first)
		}
		tried[first] = true
		out = wait()
		none(out, "already tried")
		v.Set("s2", "b1", false, []Attachment{dial("other", 2)})
		none(out, "unrelated update")
		// The peer reconnects to the same server.
		v.Set("s2", "b1", false, []Attachment{dial("a", 1)})
		second := <-out
		if second.Server != "s2" || second == first {
			t.Fatalf("target = %v, want a new one for s2", second)
		}
		tried[second] = true
		out = wait()
		v.Set("s1", "b1", false, []Attachment{dial("a", 1)})
		if target := <-out; target.Server != "s1" {
			t.Fatalf("target = %v, want s1", target)
		}
		v.Drop("s1")
		ctx, cancel := context.WithCancel(t.Context())
		end := make(chan error, 1)
		go func() {
			_, err := v.WaitDialTarget(ctx, "a", tried)
			end <- err
		}()
		synctest.Wait()
		cancel()
		if err := <-end; !errors.Is(err, context.Canceled) {
			t.Errorf("got %v, want context.Canceled", err)
		}
	})
}
