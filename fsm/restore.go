package fsm

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"io"

	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

// restoreBuffer is the size of the read buffer.
const restoreBuffer = 64 << 10

// Restore replaces the state with a snapshot. It verifies the record count,
// checksum, digest and invariants first, and leaves the state unchanged on error.
// Watchers receive the difference.
func (m *Machine) Restore(r io.Reader) error {
	root, schema, err := readSnapshot(r)
	if err != nil {
		return fmt.Errorf("restore snapshot: %w", err)
	}
	m.migrated.Store(schema < SchemaVersion)
	root.epoch = m.work.epoch + 1
	m.work, m.failed = root, nil
	m.publishReplaced()
	return nil
}

// IsMigrated reports whether the state stems from a snapshot of an earlier schema. Such a state can lack what
// a replica has derived from the same entries in its log.
func (m *Machine) IsMigrated() bool { return m.migrated.Load() }

func readSnapshot(r io.Reader) (_ *Root, schema uint32, _ error) {
	f := newFrameReader(r)
	header, err := f.readHeader()
	if err != nil {
		return nil, 0, err
	}
	l, err := newLoader(header)
	if err != nil {
		return nil, 0, err
	}
	trailer, err := l.loadRecords(f)
	if err != nil {
		return nil, 0, err
	}
	if err := l.finish(trailer, f.hash.Sum(nil)); err != nil {
		return nil, 0, err
	}
	if _, err := f.in.ReadByte(); !errors.Is(err, io.EOF) {
		return nil, 0, errors.New("bytes after the trailer")
	}
	return l.root, l.schema, nil
}

// frameReader reads length-delimited frames and hashes all but trailers.
type frameReader struct {
	in   *bufio.Reader
	hash hash.Hash
	buf  bytes.Buffer
}

func newFrameReader(r io.Reader) *frameReader {
	return &frameReader{in: bufio.NewReaderSize(r, restoreBuffer), hash: sha256.New()}
}

// A NewerSnapshotError reports a snapshot from a newer version of trivet.
type NewerSnapshotError struct {
	// Kind says which version is too high. Known is the highest supported one.
	Kind         string
	Found, Known uint32
}

func (e *NewerSnapshotError) Error() string {
	return fmt.Sprintf("the state was written by a newer trivet: it has %s %d, and this build reads up to %[1]s %[3]d; upgrade trivet",
		e.Kind, e.Found, e.Known)
}

// CheckSnapshot reads only the header of a snapshot. The error may be a [*NewerSnapshotError].
func CheckSnapshot(r io.Reader) error {
	_, err := newFrameReader(r).readHeader()
	return err
}

func (f *frameReader) readHeader() (*commandv1.SnapshotHeader, error) {
	frame, err := f.next()
	switch h := frame.GetHeader(); {
	case err != nil:
		return nil, err
	case h == nil:
		return nil, errors.New("no header at the start")
	case h.GetFormat() > snapshotFormat:
		return nil, &NewerSnapshotError{"format", h.GetFormat(), snapshotFormat}
	case h.GetSchema() > SchemaVersion:
		return nil, &NewerSnapshotError{"schema", h.GetSchema(), SchemaVersion}
	case h.GetCommandVersion() > CommandVersion:
		return nil, &NewerSnapshotError{"command version", h.GetCommandVersion(), CommandVersion}
	default:
		return h, nil
	}
}

func (f *frameReader) next() (*commandv1.SnapshotFrame, error) {
	size, err := binary.ReadUvarint(f.in)
	if err != nil {
		return nil, fmt.Errorf("read the length of a frame: %w", noEOF(err))
	}
	if size > maxFrame {
		return nil, fmt.Errorf("frame of %d bytes is larger than %d", size, maxFrame)
	}
	// Grow the buffer as data arrives instead of trusting the declared size.
	f.buf.Reset()
	if _, err := io.CopyN(&f.buf, f.in, int64(size)); err != nil {
		return nil, fmt.Errorf("read a frame of %d bytes: %w", size, noEOF(err))
	}
	frame := &commandv1.SnapshotFrame{}
	if err := proto.Unmarshal(f.buf.Bytes(), frame); err != nil {
		return nil, fmt.Errorf("decode a frame: %w", err)
	}
	if frame.GetTrailer() == nil {
		f.hash.Write(binary.AppendUvarint(nil, size))
		f.hash.Write(f.buf.Bytes())
	}
	return frame, nil
}

// noEOF converts io.EOF to io.ErrUnexpectedEOF.
func noEOF(err error) error {
	if errors.Is(err, io.EOF) {
		return io.ErrUnexpectedEOF
	}
	return err
}

// loader builds a root from records.
type loader struct {
	root    *Root
	enc     *encoder
	schema  uint32
	records uint64
}

func newLoader(h *commandv1.SnapshotHeader) (*loader, error) {
	switch {
	case h.GetFormat() != snapshotFormat:
		return nil, fmt.Errorf("format is %d, not %d", h.GetFormat(), snapshotFormat)
	case h.GetMeta() == nil:
		return nil, errors.New("the header has no meta row")
	case h.GetMeta().GetTime() < 0, h.GetMeta().GetSteadyTime() < 0:
		return nil, errors.New("the state's time is negative")
	}
	root := newRoot()
	root.revision = h.GetRevision()
	root.position = Position{Index: h.GetIndex(), Term: h.GetTerm()}
	root.history = DecodeHistory(h.GetHistory())
	root.commandVersion = h.GetCommandVersion()
	root.meta = h.GetMeta()
	root.limits = limitsOf(root.meta)
	return &loader{root: root, enc: newEncoder(), schema: h.GetSchema()}, nil
}

// loadRecords loads the records that follow the header, and returns the trailer that ends them.
func (l *loader) loadRecords(f *frameReader) (*commandv1.SnapshotTrailer, error) {
	for {
		frame, err := f.next()
		switch {
		case err != nil:
			return nil, err
		case frame.GetRecord() != nil:
			if err := l.loadRecord(frame.GetRecord()); err != nil {
				return nil, err
			}
		case frame.GetTrailer() != nil:
			return frame.GetTrailer(), nil
		default:
			return nil, errors.New("a frame is neither record nor trailer")
		}
	}
}

func (l *loader) loadRecord(rec *commandv1.SnapshotRecord) error {
	l.records++
	var err error
	switch t := l.root.findTable(Table(rec.GetTable())); {
	case t == nil && rec.GetOptional():
		// A newer program marks the tables that an older program may skip.
	case t == nil:
		return fmt.Errorf("table %d is unknown to this program", rec.GetTable())
	case t.id() == TableDedupe:
		err = l.loadWriter(rec)
	default:
		err = t.load(l, rec)
	}
	if err != nil {
		return fmt.Errorf("record %d, %v: %w", l.records, Table(rec.GetTable()), err)
	}
	return nil
}

func (t *table[R]) load(l *loader, rec *commandv1.SnapshotRecord) error {
	row := t.kind.newRow()
	if err := proto.Unmarshal(rec.GetRow(), any(row).(proto.Message)); err != nil {
		return fmt.Errorf("decode row: %w", err)
	}
	key := t.kind.key(row)
	if _, ok := t.get(key); ok {
		return fmt.Errorf("row %q is duplicated", key)
	}
	if create, modify := t.kind.revisions(row); create > modify || modify > l.root.revision {
		return fmt.Errorf("row %q has revisions %d and %d at revision %d",
			key, create, modify, l.root.revision)
	}
	t.set(l.enc, &l.root.sum, key, row)
	return nil
}

// loadWriter loads one record of a writer, which may span several.
func (l *loader) loadWriter(rec *commandv1.SnapshotRecord) error {
	row := &commandv1.DedupeRow{}
	if err := proto.Unmarshal(rec.GetRow(), row); err != nil {
		return fmt.Errorf("decode row: %w", err)
	}
	w := &writer{
		identity:       row.GetIdentity(),
		name:           row.GetWriter(),
		lowest:         row.GetLowest(),
		usedAt:         row.GetUsedAt(),
		modifyRevision: row.GetModifyRevision(),
	}
	// No row can be newer than the snapshot that holds it.
	if w.modifyRevision > l.root.revision {
		return fmt.Errorf("writer %q is from revision %d", w.name, w.modifyRevision)
	}
	known, ok := l.root.writers.get(w.key())
	if ok {
		if known.lowest != w.lowest || known.usedAt != w.usedAt ||
			known.modifyRevision != w.modifyRevision {
			return fmt.Errorf("writer %q differs between its records", w.name)
		}
		w.results, w.bytes = known.results, known.bytes
	}
	for _, stored := range row.GetResults() {
		a := &storedResult{
			writer: w.key(), number: stored.GetNumber(), hash: stored.GetHash(),
			result: &commandv1.Result{},
		}
		if err := proto.Unmarshal(stored.GetResult(), a.result); err != nil {
			return fmt.Errorf("decode result %d: %w", a.number, err)
		}
		if a.result.GetRevision() > l.root.revision {
			return fmt.Errorf("result %d of writer %q is from revision %d",
				a.number, w.name, a.result.GetRevision())
		}
		key := resultKind.key(a)
		if _, ok := l.root.results.get(key); ok {
			return fmt.Errorf("result %d of writer %q is duplicated", a.number, w.name)
		}
		s, _ := l.root.results.set(l.enc, &l.root.sum, key, a)
		w.results++
		w.bytes += s.size
		l.root.dedupeBytes += s.size
	}
	l.root.writers.set(l.enc, &l.root.sum, w.key(), w)
	return nil
}

func (l *loader) finish(t *commandv1.SnapshotTrailer, hash []byte) error {
	if t.GetRecords() != l.records {
		return fmt.Errorf("%d records, the trailer counts %d", l.records, t.GetRecords())
	}
	if !bytes.Equal(t.GetSha256(), hash) {
		return errors.New("the hash in the trailer does not match the bytes before it")
	}
	for row := range l.root.Configs {
		l.root.configBytes += len(row.GetValue())
	}
	if err := l.root.checkInvariants(); err != nil {
		return err
	}
	// Digests are not comparable across schemas; the checksum has to suffice.
	if digest := l.root.Digest(); l.schema == SchemaVersion && !bytes.Equal(t.GetDigest(), digest[:]) {
		return errors.New("the digest in the trailer does not match the rows")
	}
	return nil
}
