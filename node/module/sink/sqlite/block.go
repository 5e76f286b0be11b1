package sqlite

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"
	"time"

	"github.com/klauspost/compress/zstd"

	"trivet/node/module/sink"
)

const (
	// codecConcurrency bounds the memory for compression, about 1 MiB each.
	codecConcurrency = 4
	// Namespaces share a block of up to sharedBytes, because a few rows compress badly. A busy
	// namespace gets blocks of its own, which can be evicted without being read.
	sharedBytes = 64 << 10
	// blockOverhead estimates the bytes that SQLite adds to a block.
	blockOverhead = 56
)

// A storedBlock is one row of the blocks table. Times are in Unix nanoseconds.
type storedBlock struct {
	first, count     uint64 // row IDs
	earliest, latest int64  // bounds of the time column
	written          int64
	checksum         uint32
	size             int64  // of data
	data             []byte // compressed; nil unless it was requested
	contents         []byte // the encoded shares
}

// A share is the rows of one namespace in a block. They are consecutive.
type share struct {
	namespace  string
	rows, size uint64 // size is in bytes, before compression
}

func (s share) appendTo(contents []byte) []byte {
	for _, n := range [...]uint64{s.rows, s.size, uint64(len(s.namespace))} {
		contents = binary.AppendUvarint(contents, n)
	}
	return append(contents, s.namespace...)
}

// shares returns the contents of b in the order of its rows. There is at least one, even if b
// is damaged.
func (b storedBlock) shares() (shares []share) {
	for rest := b.contents; len(rest) > 0 || shares == nil; {
		var fields [3]uint64
		n := 1
		for i := 0; i < len(fields) && n > 0; i++ {
			fields[i], n = binary.Uvarint(rest)
			rest = rest[max(n, 0):]
		}
		if n <= 0 || fields[2] > uint64(len(rest)) {
			return []share{{rows: b.count}}
		}
		shares, rest = append(shares, share{string(rest[:fields[2]]), fields[0], fields[1]}), rest[fields[2]:]
	}
	return shares
}

// divideSize returns the shares of b, with the bytes on disk as their sizes. None is zero.
func (b storedBlock) divideSize() []share {
	shares, total := b.shares(), 1.0
	for _, s := range shares {
		total += float64(s.size)
	}
	for i, s := range shares {
		shares[i].size = 1 + uint64(float64(s.size)/total*float64(b.size+int64(len(b.contents))+blockOverhead))
	}
	return shares
}

// computeChecksum detects damage that leaves SQLite's own structures intact.
func (b storedBlock) computeChecksum() uint32 {
	ids := binary.AppendUvarint(binary.AppendUvarint(nil, b.first), b.count)
	return crc32.Update(crc32.ChecksumIEEE(append(ids, b.contents...)), crc32.IEEETable, b.data)
}

// gap returns the gap that the loss of b leaves.
func (b storedBlock) gap(cause Cause) Gap {
	return Gap{Cause: cause, From: time.Unix(0, b.earliest), To: time.Unix(0, b.latest), Rows: b.count}
}

// A codec compresses blocks. It is safe for concurrent use.
type codec struct {
	encoder *zstd.Encoder
	decoder *zstd.Decoder
}

func newCodec() (*codec, error) {
	encoder, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderCRC(false),
		zstd.WithWindowSize(sink.BlockBytes), zstd.WithEncoderConcurrency(codecConcurrency))
	if err != nil {
		return nil, fmt.Errorf("create compressor: %w", err)
	}
	decoder, err := zstd.NewReader(nil, zstd.WithDecoderConcurrency(codecConcurrency))
	if err != nil {
		return nil, fmt.Errorf("create decompressor: %w", err)
	}
	return &codec{encoder: encoder, decoder: decoder}, nil
}

// pack returns b with the given encoded rows, which the shares describe.
func (c *codec) pack(b storedBlock, shares []share, rows []byte) storedBlock {
	b.count, b.contents = 0, nil
	for _, s := range shares {
		b.count, b.contents = b.count+s.rows, s.appendTo(b.contents)
	}
	b.data = c.encoder.EncodeAll(rows, make([]byte, 0, len(rows)/6))
	b.size, b.checksum = int64(len(b.data)), b.computeChecksum()
	return b
}

// packParts appends the blocks for parts whose row IDs start at first.
func (c *codec) packParts(blocks []storedBlock, parts []sink.Part, first uint64, now time.Time) []storedBlock {
	for len(parts) > 0 {
		b := storedBlock{first: first, earliest: parts[0].Earliest, latest: parts[0].Latest, written: now.UnixNano()}
		rows, n := slices.Clip(parts[0].Data), 1
		for ; n < len(parts) && len(rows)+len(parts[n].Data) <= sharedBytes; n++ {
			rows = append(rows, parts[n].Data...)
		}
		var shares []share
		for _, p := range parts[:n] {
			shares = append(shares, share{p.Namespace, uint64(p.Len), uint64(len(p.Data))})
			b.earliest, b.latest = min(b.earliest, p.Earliest), max(b.latest, p.Latest)
		}
		b = c.pack(b, shares, rows)
		blocks, parts, first = append(blocks, b), parts[n:], first+b.count
	}
	return blocks
}

// cut returns the blocks that remain of b without its share i. Their rows keep their IDs.
func (c *codec) cut(b storedBlock, i int) (remains []storedBlock, _ error) {
	rows, err := c.unpack(b, nil)
	if err != nil {
		return nil, err
	}
	shares := b.shares()
	var start uint64
	for _, s := range shares[:i] {
		start += s.size
	}
	if i > 0 {
		remains = append(remains, c.pack(b, shares[:i], rows[:start]))
		b.first += remains[0].count
	}
	if i+1 < len(shares) {
		b.first += shares[i].rows
		remains = append(remains, c.pack(b, shares[i+1:], rows[start+shares[i].size:]))
	}
	return remains, nil
}

// unpack returns the encoded rows of b, reusing buf.
func (c *codec) unpack(b storedBlock, buf []byte) ([]byte, error) {
	if b.checksum != b.computeChecksum() {
		return nil, errors.New("checksum mismatch")
	}
	return c.decoder.DecodeAll(b.data, buf[:0])
}
