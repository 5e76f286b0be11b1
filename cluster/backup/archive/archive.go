package archive

import (
	"archive/tar"
	"bufio"
	"bytes"
	"cmp"
	"compress/gzip"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"time"

	"trivet/fsm"
	"trivet/internal/format"
)

// Names of the files in an archive.
const (
	metaName  = "meta.json"
	stateName = "state.bin"
	sumsName  = "SHA256SUMS"
)

const (
	// formatVersion is the version of the archive. Each begins with a meta.json that says so.
	formatVersion = 1
	// maxMeta bounds meta.json and SHA256SUMS.
	maxMeta = 1 << 20
	// maxState is the largest size that a USTAR header can hold.
	maxState = 8<<30 - 1
)

// ErrDamaged means that an archive is corrupt or truncated.
var ErrDamaged = errors.New("the snapshot archive is damaged")

// Meta describes an archive's origin and content.
type Meta struct {
	Format int `json:"format"`
	// ClusterID, Server and Version identify the writer.
	ClusterID string    `json:"clusterId"`
	Server    string    `json:"server"`
	Version   string    `json:"version"`
	CreatedAt time.Time `json:"createdAt"`
	// Revision, Index and Term are the state machine's position.
	Revision uint64 `json:"revision"`
	Index    uint64 `json:"index"`
	Term     uint64 `json:"term"`
	// RestoreEpoch increases with each restore of the cluster.
	RestoreEpoch   uint64 `json:"restoreEpoch"`
	CommandVersion uint32 `json:"commandVersion"`
	Schema         uint32 `json:"schema"`
	// Digest is the hexadecimal state digest. It is comparable only within a schema.
	Digest string `json:"digest"`
	// StateBytes is the size of state.bin.
	StateBytes int64 `json:"stateBytes"`
	// Rows holds the row count of each table.
	Rows map[string]int `json:"rows"`
	// Bundles is derived from the other files and is not stored in meta.json.
	Bundles []Bundle `json:"bundles,omitempty"`
}

// tables are counted in Meta.
var tables = []fsm.Table{
	fsm.TableSessions, fsm.TableIntercepts, fsm.TableNodes, fsm.TableWorkloads, fsm.TableIdentities, fsm.TableTokens,
	fsm.TableConfig, fsm.TableServers, fsm.TableKeys, fsm.TablePolicies, fsm.TableDedupe,
	fsm.TableBundles, fsm.TableModules, fsm.TableInstances, fsm.TableRollouts, fsm.TablePreflights,
}

func describe(root *fsm.Root) Meta {
	digest := root.Digest()
	m := Meta{
		Format: formatVersion, ClusterID: root.Meta().GetClusterId(), Revision: root.Revision(),
		Index: root.Position().Index, Term: root.Position().Term, RestoreEpoch: root.Meta().GetRestoreEpoch(),
		CommandVersion: root.CommandVersion(), Schema: fsm.SchemaVersion, Digest: hex.EncodeToString(digest[:]),
		Rows: make(map[string]int),
	}
	for _, t := range tables {
		m.Rows[t.String()] = root.Len(t)
	}
	return m
}

// Origin identifies the writer of an archive.
type Origin struct {
	Server, Version string
	At              time.Time
	// ReadBundle returns the content of a module bundle, or nil if it is lost. It is
	// required if the state has bundles.
	ReadBundle func(digest string) ([]byte, error)
}

// Write archives s to w and returns the metadata. To avoid buffering, it encodes
// the state twice, first to learn its size.
func Write(w io.Writer, s *fsm.Snapshot, from Origin) (Meta, error) {
	m := describe(s.Root())
	m.Server, m.Version, m.CreatedAt = from.Server, from.Version, from.At.UTC()
	size, err := s.WriteTo(io.Discard)
	if err != nil {
		return m, fmt.Errorf("measure the state: %w", err)
	}
	m.StateBytes = size
	raw, err := encodeMeta(m)
	if err != nil {
		return m, err
	}
	out := tar.NewWriter(w)
	err = writeState(out, raw, s, size)
	if err == nil {
		m.Bundles, err = writeBundles(out, s.Root(), from.ReadBundle)
	}
	if err != nil {
		return m, fmt.Errorf("write the snapshot archive: %w", err)
	}
	return m, out.Close()
}

// writeState writes the files that precede the bundles. It fails unless s has the given size.
func writeState(out *tar.Writer, meta []byte, s *fsm.Snapshot, size int64) error {
	if err := cmp.Or(writeFile(out, metaName, meta), out.WriteHeader(newHeader(stateName, size))); err != nil {
		return err
	}
	hash := sha256.New()
	if _, err := s.WriteTo(io.MultiWriter(out, hash)); err != nil {
		return err
	}
	return writeFile(out, sumsName, formatSums(meta, hash.Sum(nil)))
}

func encodeMeta(m Meta) ([]byte, error) {
	raw, err := json.MarshalIndent(m, "", "  ")
	if err != nil {
		return nil, fmt.Errorf("encode meta.json: %w", err)
	}
	return append(raw, '\n'), nil
}

func formatSums(meta, state []byte) []byte {
	sum := sha256.Sum256(meta)
	return fmt.Appendf(nil, "%x  %s\n%x  %s\n", sum, metaName, state, stateName)
}

// An Archive is a verified and decoded snapshot archive.
type Archive struct {
	Meta     Meta
	Snapshot *fsm.Snapshot
}

// Open reads, verifies and decodes an archive. If it is corrupt, the error wraps
// [ErrDamaged].
func Open(r io.Reader) (*Archive, error) {
	return Extract(r, func(Bundle, []byte) error { return nil })
}

// Extract is like [Open] and also passes each verified bundle to visit, before it has
// verified the rest of the archive. It holds one bundle in memory at a time.
func Extract(r io.Reader, visit func(b Bundle, content []byte) error) (*Archive, error) {
	r, err := decompress(r)
	if err != nil {
		return nil, err
	}
	return extractTar(r, visit)
}

// gzipMagic begins a compressed archive.
const gzipMagic = "\x1f\x8b"

func decompress(r io.Reader) (io.Reader, error) {
	in := bufio.NewReader(r)
	if magic, _ := in.Peek(len(gzipMagic)); string(magic) != gzipMagic {
		return in, nil // it repeats any error
	}
	plain, err := gzip.NewReader(in)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrDamaged, err)
	}
	return plain, nil
}

// CheckStart reads only the start of r, and fails unless it is that of an archive which this build can open.
func CheckStart(r io.Reader) error {
	r, err := decompress(r)
	if err == nil {
		_, _, err = readMeta(&tarReader{r: r})
	}
	return err
}

func readMeta(in *tarReader) (m Meta, raw []byte, err error) {
	raw, err = in.file(metaName, maxMeta)
	if err != nil {
		return m, nil, err
	}
	if err := json.Unmarshal(raw, &m); err != nil {
		return m, nil, fmt.Errorf("%w: decode %s: %w", ErrDamaged, metaName, err)
	}
	return m, raw, format.Check("the snapshot of trivet "+m.Version, m.Format, formatVersion)
}

func extractTar(r io.Reader, visit func(b Bundle, content []byte) error) (*Archive, error) {
	in := &tarReader{r: r}
	m, rawMeta, err := readMeta(in)
	if err != nil {
		return nil, err
	}
	size, err := in.begin(stateName, maxState)
	if err != nil {
		return nil, err
	}
	machine := fsm.New(fsm.Options{RingSize: 1})
	hash := sha256.New()
	body := &io.LimitedReader{R: r, N: size}
	decodeErr := machine.Restore(io.TeeReader(body, hash))
	if _, err := io.Copy(hash, body); err != nil {
		return nil, fmt.Errorf("read %s: %w", stateName, err)
	}
	if err := in.pad(size - body.N); err != nil {
		return nil, err
	}
	want, err := in.file(sumsName, maxMeta)
	if err != nil {
		return nil, err
	}
	if !bytes.Equal(want, formatSums(rawMeta, hash.Sum(nil))) {
		return nil, fmt.Errorf("%w: checksum mismatch", ErrDamaged)
	}
	// The checksums match, so a decode error indicates a version mismatch rather than
	// corruption.
	if decodeErr != nil {
		return nil, fmt.Errorf("read the snapshot of trivet %s: %w", m.Version, decodeErr)
	}
	if err := verifyMeta(m, machine.Root(), size); err != nil {
		return nil, err
	}
	m.Bundles, err = readBundles(in, machine.Root(), visit)
	if err != nil {
		return nil, err
	}
	if err := in.end(); err != nil {
		return nil, err
	}
	return &Archive{Meta: m, Snapshot: machine.Snapshot()}, nil
}

// verifyMeta checks m against the decoded state.
func verifyMeta(m Meta, root *fsm.Root, size int64) error {
	got := describe(root)
	if m.Schema != got.Schema {
		// The digest of another schema is not comparable.
		got.Schema, got.Digest = m.Schema, m.Digest
	}
	if m.ClusterID != got.ClusterID || m.Revision != got.Revision || m.Index != got.Index || m.Term != got.Term ||
		m.RestoreEpoch != got.RestoreEpoch || m.Digest != got.Digest || m.StateBytes != size {
		return fmt.Errorf("%w: %s does not match the state", ErrDamaged, metaName)
	}
	return nil
}
