package fsm

import (
	"cmp"
	"sync"

	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

// A Preview describes the effect that a command would have on a state.
type Preview struct {
	// Result is meaningful only if Writes is false, or as a rejection.
	Result *commandv1.Result
	// Writes reports that the command would change a row. It does
	// not consider the meta row, which only operators and servers change.
	Writes bool
}

// previewID stands in for the ID that the leader stamps.
const previewID = "preview"

var previewEncoders = sync.Pool{New: func() any { return newEncoder() }}

// Preview applies cmd, as of now in Unix nanoseconds, to a private copy of r. It modifies
// neither, and its cost does not depend on the size of r. It returns an
// [*UnknownCommandError] for an unsupported command.
func (r *Root) Preview(cmd *commandv1.Command, now int64) (Preview, error) {
	op, err := applierOf(r.position, 0, cmd)
	if err != nil {
		return Preview{}, err
	}
	cmd = proto.CloneOf(cmd)
	cmd.Time, cmd.StampedId = now, cmp.Or(cmd.GetStampedId(), previewID)
	work := *r
	for each := range work.allTables {
		each.fork()
	}
	work.meta, work.bounds = edit(r.meta), defaultBounds
	work.revision++
	work.meta.Time = max(work.meta.GetTime(), now)
	t := &tx{work: &work, enc: previewEncoders.Get().(*encoder), cmd: cmd}
	res := t.checkAndApply(op)
	previewEncoders.Put(t.enc) // not deferred, because a panic can leave it in any state
	if !res.GetRepeated() {
		res.Revision = r.revision
	}
	return Preview{Result: res, Writes: len(t.events) > 0}, nil
}
