package fsm

import (
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	commandv1 "trivet/proto/trivet/command/v1"
)

func TestPreviewPredictsApply(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := New(Options{})
		now := epoch
		for range rapid.IntRange(1, 60).Draw(t, "commands") {
			c := genCommand(t, now)
			if c.GetStampedId() == "" {
				c.StampedId = previewID
			}
			// A step back moves deadlines, which is a write of the clock and not of the command.
			now = max(now, c.GetTime())
			c.Time = now
			before, original := m.Root(), proto.CloneOf(c)
			rows, changes := contents(before), m.WatchFrom(before)
			p, err := before.Preview(c, c.GetTime())
			if err != nil {
				t.Fatal(err)
			}
			if diff := cmp.Diff(rows, contents(before)); diff != "" || !proto.Equal(c, original) {
				t.Fatalf("Preview(%s) modified its input:\n%s", compact(original), diff)
			}
			results, err := m.Apply(before.Position(), &commandv1.Entry{Commands: []*commandv1.Command{c}})
			if err != nil {
				t.Fatal(err)
			}
			wrote := len(changes.Next().Events) > 0
			if res := results[0]; p.Writes != wrote || p.Result.GetCode() != res.GetCode() || p.Result.GetMessage() != res.GetMessage() {
				t.Fatalf("Preview(%s) = %v, but Apply returned %v and wrote: %t", compact(original), p, res, wrote)
			}
		}
	})
}
