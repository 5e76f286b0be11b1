//go:build linux

package logtree

import (
	"encoding/json"
	"strings"
	"time"
	"unicode/utf8"

	"trivet/proto/metropolis/logentry"
)

// pipeBuf is PIPE_BUF, the largest atomic write to a pipe.
const pipeBuf = 4096

// NodeRecord is the wire form of a log record.
type NodeRecord struct {
	// Time is in Unix nanoseconds.
	Time     int64                       `json:"t"`
	Severity logentry.LeveledLogSeverity `json:"s,omitempty"`
	// Actor is the dotted path of the actor that logged the record, if any.
	Actor string `json:"p,omitempty"`
	// Location is file:line.
	Location string `json:"l,omitempty"`
	Text     string `json:"m,omitempty"`
	// Missed counts the records dropped before this one. If it is set, the only other
	// field is Time.
	Missed uint64 `json:"x,omitempty"`
}

// recordPrefix starts every encoded record.
const recordPrefix = `{"t":`

// encode returns r as newline-terminated JSON lines of at most pipeBuf bytes each.
func (r NodeRecord) encode() [][]byte {
	line, err := json.Marshal(r)
	if err == nil && len(line) < pipeBuf {
		return [][]byte{append(line, '\n')}
	}
	if err != nil || len(r.Text) < 2 {
		// Splitting cannot help. The caller counts the record as dropped.
		return nil
	}
	first, second := r, r
	first.Text, second.Text = splitText(r.Text)
	return append(first.encode(), second.encode()...)
}

// splitText splits text, which must have at least two bytes, near its middle. It
// prefers a newline in the first half, then a rune boundary.
func splitText(text string) (string, string) {
	at := len(text) / 2
	if i := strings.LastIndexByte(text[:at], '\n'); i > 0 {
		return text[:i], text[i+1:]
	}
	for i := at; i > 0 && i > at-utf8.UTFMax; i-- {
		if utf8.RuneStart(text[i]) {
			return text[:i], text[i:]
		}
	}
	return text[:at], text[at:]
}

// Entry converts r to a log tree entry under the process's dn.
func (r NodeRecord) Entry(dn string) *logentry.LogEntry {
	if r.Actor != "" {
		dn += "." + r.Actor
	}
	return Leveled(dn, time.Unix(0, r.Time), r.Severity, r.Location, r.Text)
}
