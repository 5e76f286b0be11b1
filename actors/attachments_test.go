package actors

import (
	"fmt"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

// attachmentLog records the callbacks of an attachments table.
type attachmentLog struct {
	lines []string
	rows  map[string]bool
}

func newAttachmentLog(rows ...string) (*attachments, *attachmentLog) {
	l := &attachmentLog{rows: make(map[string]bool)}
	for _, id := range rows {
		l.rows[id] = true
	}
	record := func(event string) func(string) {
		return func(id string) { l.lines = append(l.lines, event+" "+id) }
	}
	return newAttachments(newClock(Limits{Tick: time.Second, PauseGap: time.Hour}, elapsedSince(time.Now())), attachmentEvents{
		Attached: record("attached"),
		Ended:    record("ended"),
		Detached: func(string, bool) {},
		Owner:    record("owner"),
		Exists:   func(id string) bool { return l.rows[id] },
	}), l
}

// drain returns the callbacks recorded since the last call.
func (l *attachmentLog) drain() []string {
	lines := l.lines
	l.lines = nil
	return lines
}

func TestAttachmentEvents(t *testing.T) {
	dial := Attachment{SessionID: "s", DialStreams: 1}
	watch := Attachment{SessionID: "s", WatchStreams: 1}
	none := Attachment{SessionID: "s"}
	ended := Attachment{SessionID: "s", EndedByPeer: true}
	type action func(*attachments)
	set := func(server string, atts ...Attachment) action {
		return func(t *attachments) { t.set(server, "boot-"+server, false, atts) }
	}
	full := func(server string, atts ...Attachment) action {
		return func(t *attachments) { t.set(server, "boot-"+server, true, atts) }
	}
	rebooted := func(server string, atts ...Attachment) action {
		return func(t *attachments) { t.set(server, "second-boot", true, atts) }
	}
	drop := func(server string) action {
		return func(t *attachments) { t.drop(server) }
	}
	for _, tc := range []struct {
		name   string
		before []action
		last   action
		want   []string
	}{
		{"first dial stream", nil, set("a", dial), []string{"owner s", "attached s"}},
		{"dial stream on a second server", []action{set("a", dial)}, set("b", dial), []string{"attached s"}},
		{"watch stream only", nil, set("a", watch), []string{"attached s"}},
		{"dial stream gone, watch left", []action{set("a", dial), set("b", watch)}, set("a", ended), []string{"owner s", "attached s"}},
		{"last stream closed by the server", []action{set("a", watch)}, set("a", none), nil},
		{"last stream ended by the peer", []action{set("a", watch)}, set("a", ended), []string{"ended s"}},
		{"ended on one server, open on another", []action{set("a", watch), set("b", watch)}, set("a", ended), []string{"attached s"}},
		{"ended at both", []action{set("a", watch), set("b", watch), set("a", ended)}, set("b", ended), []string{"ended s"}},
		{"ended at one, then the other closes", []action{set("a", watch), set("b", watch), set("a", ended)}, set("b", none), nil},
		{"ended at one, then the other dies", []action{set("a", watch), set("b", watch), set("a", ended)}, drop("b"), nil},
		{"duplicate end", []action{set("a", watch), set("a", ended)}, set("a", ended), nil},
		{"duplicate end in a full report", []action{set("a", watch), set("a", ended)}, full("a", ended), nil},
		{"new end in a full report", []action{full("a", watch)}, full("a", ended), []string{"ended s"}},
		{"old end in the first report", nil, full("a", ended), nil},
		{"old end after the server was dropped", []action{full("a", watch), drop("a")}, full("a", ended), nil},
		{"old end after a restart", []action{full("a", watch)}, rebooted("a", ended), nil},
		{"missing in a full report is not ended", []action{full("a", watch)}, full("a"), nil},
		{"missing in a full report frees the owner", []action{full("a", dial)}, full("a"), []string{"owner s"}},
		{"restart drops streams", []action{full("a", dial)}, rebooted("a"), []string{"owner s"}},
		{"server failure is not an end", []action{set("a", dial)}, drop("a"), []string{"owner s"}},
		{"unknown server dropped", nil, drop("z"), nil},
		{"negative count", nil, set("a", Attachment{SessionID: "s", DialStreams: -3}), nil},
		{"end with open streams", nil, set("a", Attachment{SessionID: "s", WatchStreams: 1, EndedByPeer: true}), []string{"attached s"}},
		{"end of an unknown session", nil, set("a", Attachment{SessionID: "x", EndedByPeer: true}), nil},
	} {
		t.Run(tc.name, func(t *testing.T) {
			table, log := newAttachmentLog("s")
			for _, action := range tc.before {
				action(table)
			}
			log.drain()
			tc.last(table)
			if diff := cmp.Diff(tc.want, log.drain()); diff != "" {
				t.Errorf("events differ (-want +got):\n%s", diff)
			}
		})
	}
}

func TestAttachmentsForgetSessionsWithoutRow(t *testing.T) {
	table, log := newAttachmentLog()
	for i := range 100 {
		id := fmt.Sprintf("s%d", i)
		log.rows[id] = true
		table.set("a", "boot", false, []Attachment{{SessionID: id, WatchStreams: 1}})
		table.set("a", "boot", false, []Attachment{{SessionID: id, EndedByPeer: true}})
		delete(log.rows, id)
		table.forget(id)
	}
	if sessions := table.size(); sessions != 0 {
		t.Errorf("%d sessions remembered, want 0", sessions)
	}
	if held := len(table.servers["a"].held); held != 0 {
		t.Errorf("%d entries held for the server, want 0", held)
	}
}

func TestAttachmentsKeepStreamsOfARemovedSessionUntilTheyClose(t *testing.T) {
	table, log := newAttachmentLog("s")
	table.set("a", "boot", false, []Attachment{{SessionID: "s", DialStreams: 1}})
	delete(log.rows, "s")
	table.forget("s")
	if !table.owner("s").Present {
		t.Error("an open dial stream was forgotten with the row")
	}
	table.set("a", "boot", false, []Attachment{{SessionID: "s"}})
	if sessions := table.size(); sessions != 0 {
		t.Errorf("%d sessions remembered after the last stream, want 0", sessions)
	}
}
