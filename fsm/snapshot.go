package fsm

import (
	"bufio"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"hash"
	"io"

	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// snapshotFormat is the version of the snapshot framing.
	snapshotFormat = 1
	// maxFrame bounds a frame. The limits on commands keep every row far smaller.
	maxFrame = 16 << 20
	// dedupeChunk is the size at which a writer's results continue in a new record.
	dedupeChunk = 256 << 10
	// snapshotBuffer is the size of the write buffer.
	snapshotBuffer = 256 << 10
)

// A Snapshot is an immutable state that can be serialized.
type Snapshot struct{ root *Root }

// Snapshot captures the current state in constant time.
func (m *Machine) Snapshot() *Snapshot { return &Snapshot{root: m.Root()} }

// Root returns the state in the snapshot.
func (s *Snapshot) Root() *Root { return s.root }

// WriteTo streams the snapshot to w: a header, one record per row, and a trailer
// with the record count, a SHA-256 checksum and the state digest.
func (s *Snapshot) WriteTo(w io.Writer) (int64, error) {
	f := &frameWriter{out: bufio.NewWriterSize(w, snapshotBuffer), hash: sha256.New()}
	if err := s.write(f); err != nil {
		return f.written, fmt.Errorf("write snapshot at revision %d: %w", s.root.revision, err)
	}
	return f.written, nil
}

func (s *Snapshot) write(f *frameWriter) error {
	r := s.root
	f.writeFrame(&commandv1.SnapshotFrame{Frame: &commandv1.SnapshotFrame_Header{
		Header: &commandv1.SnapshotHeader{
			Format:         snapshotFormat,
			Revision:       r.revision,
			Index:          r.position.Index,
			Term:           r.position.Term,
			Schema:         SchemaVersion,
			Meta:           r.meta,
			CommandVersion: r.commandVersion,
			History:        r.history.Encode(),
		},
	}})
	for t := range r.allTables {
		if t.id() != TableDedupe {
			t.write(f)
		}
	}
	r.writers.all(func(w *writer) bool { return f.writeDedupe(r, w) })

	digest := r.Digest()
	f.writeFrame(&commandv1.SnapshotFrame{Frame: &commandv1.SnapshotFrame_Trailer{
		Trailer: &commandv1.SnapshotTrailer{
			Records: f.records, Sha256: f.hash.Sum(nil), Digest: digest[:],
		},
	}})
	if f.err != nil {
		return f.err
	}
	return f.out.Flush()
}

// frameWriter writes length-delimited frames. Errors are sticky.
type frameWriter struct {
	out     *bufio.Writer
	hash    hash.Hash
	written int64
	records uint64
	err     error
	row     []byte
	buf     []byte
}

// wire sorts map entries so that one build writes equal snapshots for equal states.
var wire = proto.MarshalOptions{Deterministic: true}

func (f *frameWriter) writeFrame(frame *commandv1.SnapshotFrame) bool {
	if f.err != nil {
		return false
	}
	size := wire.Size(frame)
	if size > maxFrame {
		f.err = fmt.Errorf("frame of %d bytes is larger than %d", size, maxFrame)
		return false
	}
	f.buf, f.err = wire.MarshalAppend(binary.AppendUvarint(f.buf[:0], uint64(size)), frame)
	if f.err != nil {
		return false
	}
	f.hash.Write(f.buf)
	var n int
	n, f.err = f.out.Write(f.buf)
	f.written += int64(n)
	return f.err == nil
}

func (f *frameWriter) writeRecord(t Table, row proto.Message) bool {
	if f.err != nil {
		return false
	}
	f.row, f.err = wire.MarshalAppend(f.row[:0], row)
	if f.err != nil {
		return false
	}
	f.records++
	return f.writeFrame(&commandv1.SnapshotFrame{Frame: &commandv1.SnapshotFrame_Record{
		Record: &commandv1.SnapshotRecord{Table: uint32(t), Row: f.row},
	}})
}

func (t *table[R]) write(f *frameWriter) {
	t.rows.Scan(func(_ string, s *stored) bool { return f.writeRecord(t.kind.id, rowMessage(s)) })
}

// writeDedupe writes a writer's results in one or more records, each of which
// repeats the writer.
func (f *frameWriter) writeDedupe(r *Root, w *writer) bool {
	row := &commandv1.DedupeRow{
		Identity:       w.identity,
		Writer:         w.name,
		Lowest:         w.lowest,
		UsedAt:         w.usedAt,
		ModifyRevision: w.modifyRevision,
	}
	size := 0
	r.resultsOf(w.key(), func(a *storedResult) bool {
		var result []byte
		result, f.err = wire.Marshal(a.result)
		if f.err != nil {
			return false
		}
		row.Results = append(row.Results, &commandv1.DedupeResult{
			Number: a.number, Hash: a.hash, Result: result,
		})
		size += len(result)
		if size > dedupeChunk {
			f.writeRecord(TableDedupe, row)
			row.Results, size = nil, 0
		}
		return f.err == nil
	})
	return f.writeRecord(TableDedupe, row)
}
