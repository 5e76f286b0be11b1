package fsm

import (
	"bytes"
	"compress/gzip"
	"io"
	"slices"

	commandv1 "trivet/proto/trivet/command/v1"
)

// A backup is too large for one log entry, so its state arrives in parts, between which other writes go on.
// The parts are replicated state. A restore therefore outlasts a change of leader, and a server that
// catches up from a snapshot has them too.

const (
	// partBytes is the largest part of an upload.
	partBytes = 256 << 10
	// maxParts bounds an upload at 1 GiB.
	maxParts = 4096
	// uploadTTL is how long an upload is kept after its latest part, in nanoseconds.
	uploadTTL = 10 * 60 * 1e9

	restoreAgain = "nothing was changed; repeat the restore if it is still needed"
)

var partKind = func() *kind[*commandv1.PartRow] {
	k := rowKind(TableParts, partKey)
	k.silent = true
	return k
}()

func partKey(row *commandv1.PartRow) string { return bigEndian(uint64(row.GetNumber())) }

func (t *tx) stagePart(op *commandv1.StagePart) *commandv1.Result {
	if res := firstRejection(t.operatorOnly("the whole state"), checkName("upload", op.GetUpload())); res != nil {
		return res
	}
	isNext := t.work.isStaging(op.GetUpload()) && int(op.GetNumber()) == t.work.parts.len()
	switch {
	case len(op.GetData()) > partBytes, op.GetNumber() >= maxParts:
		return reject(commandv1.Code_CODE_RESOURCE_EXHAUSTED, ReasonTooLarge,
			"the compressed state is larger than %d parts of %d bytes", maxParts, partBytes)
	case op.GetNumber() == 0:
		t.dropParts()
	case !isNext:
		return rejectDisplacedUpload()
	}
	put(t, &t.work.parts, &commandv1.PartRow{Upload: op.GetUpload(), Number: op.GetNumber(), Data: op.GetData(), CreatedAt: t.now()})
	return done()
}

func rejectDisplacedUpload() *commandv1.Result {
	return withHint(errorf(commandv1.Code_CODE_ABORTED, "the upload has expired, or another restore has displaced it"), restoreAgain)
}

func (t *tx) dropParts() {
	for _, row := range slices.Collect(t.work.parts.all) {
		drop(t, &t.work.parts, partKey(row))
	}
}

// lastPart returns the latest part of the upload, or nil.
func (r *Root) lastPart() *commandv1.PartRow {
	row, _ := r.parts.get(bigEndian(uint64(r.parts.len() - 1)))
	return row
}

func (r *Root) isStaging(upload string) bool {
	last := r.lastPart()
	return last != nil && last.GetUpload() == upload
}

// HasAbandonedUpload reports whether a Tick at now would drop the parts of an interrupted restore.
func (r *Root) HasAbandonedUpload(now int64) bool {
	last := r.lastPart()
	return last != nil && now-last.GetCreatedAt() > uploadTTL
}

// readParts returns the uploaded state as a working root.
func (r *Root) readParts() (*Root, error) {
	var parts []io.Reader
	for row := range r.parts.all {
		parts = append(parts, bytes.NewReader(row.GetData()))
	}
	state, err := gzip.NewReader(io.MultiReader(parts...))
	if err != nil {
		return nil, err
	}
	root, _, err := readSnapshot(state)
	return root, err
}

// Stage returns the commands that upload s under the given ID, in order.
func (s *Snapshot) Stage(upload string) ([]*commandv1.Command, error) {
	var compressed bytes.Buffer
	w, _ := gzip.NewWriterLevel(&compressed, gzip.BestSpeed) // the level is valid
	if _, err := s.WriteTo(w); err != nil {
		return nil, err
	}
	if err := w.Close(); err != nil {
		return nil, err
	}
	var commands []*commandv1.Command
	for data := range slices.Chunk(compressed.Bytes(), partBytes) {
		part := &commandv1.StagePart{Upload: upload, Number: uint32(len(commands)), Data: data}
		commands = append(commands, &commandv1.Command{Op: &commandv1.Command_StagePart{StagePart: part}})
	}
	return commands, nil
}
