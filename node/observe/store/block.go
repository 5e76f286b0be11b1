package store

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"
	"time"

	"github.com/klauspost/compress/zstd"

	"trivet/node/observe/sink"
)

const (
	// codecConcurrency bounds the memory for compression, about 1 MiB each.
	codecConcurrency = 4
	// A namespace gets a block of its own for ownBlockBytes of rows. Smaller parts share one,
	// because a few rows compress badly.
	ownBlockBytes = 8 << 10
	// blockOverhead estimates the bytes that SQLite adds to a block, with its index entries.
	blockOverhead = 100
	// mixed stands for the namespace of a block that has the rows of several.
	mixed = "*"
)

// A storedBlock is one row of the blocks table. Times are in Unix nanoseconds.
type storedBlock struct {
	first, count     uint64 // row IDs
	earliest, latest int64  // bounds of the time column
	written          int64
	checksum         uint32
	size             int64  // of data
	data             []byte // compressed; nil unless it was requested
	namespace        string // of all rows, or mixed
}

// computeChecksum detects damage that leaves SQLite's own structures intact.
func (b storedBlock) computeChecksum() uint32 {
	ids := binary.AppendUvarint(binary.AppendUvarint(nil, b.first), b.count)
	return crc32.Update(crc32.ChecksumIEEE(append(ids, b.namespace...)), crc32.IEEETable, b.data)
}

// gap returns the gap that the loss of b leaves.
func (b storedBlock) gap(cause Cause) Gap {
	gap := Gap{Cause: cause, From: time.Unix(0, b.earliest), To: time.Unix(0, b.latest), Rows: b.count}
	// The namespace of a damaged block may be wrong.
	if b.namespace != mixed && cause != CauseDamaged {
		gap.Scoped, gap.Namespace = true, b.namespace
	}
	return gap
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

// groupParts returns the parts that go into each block.
func groupParts(parts []part) (groups [][]part) {
	var small []part
	for _, p := range parts {
		if len(p.Data) < ownBlockBytes {
			small = append(small, p)
		} else {
			groups = append(groups, []part{p})
		}
	}
	if len(small) > 0 {
		groups = append(groups, small)
	}
	return groups
}

// pack returns the block for one or more parts, whose row IDs start at first.
func (c *codec) pack(parts []part, first uint64, now time.Time) storedBlock {
	head := parts[0]
	b := storedBlock{
		first: first, count: uint64(head.Len), namespace: head.namespace,
		earliest: head.earliest, latest: head.latest, written: now.UnixNano(),
	}
	rows := slices.Clip(head.Data) // an append must not overwrite the next part
	for _, p := range parts[1:] {
		rows = append(rows, p.Data...)
		b.count, b.namespace = b.count+uint64(p.Len), mixed
		b.earliest, b.latest = min(b.earliest, p.earliest), max(b.latest, p.latest)
	}
	b.data = c.encoder.EncodeAll(rows, make([]byte, 0, len(rows)/6))
	b.size, b.checksum = int64(len(b.data)), b.computeChecksum()
	return b
}

var errChecksum = errors.New("checksum mismatch")

// unpack returns the encoded rows of b, reusing buf.
func (c *codec) unpack(b storedBlock, buf []byte) ([]byte, error) {
	if b.checksum != b.computeChecksum() {
		return nil, errChecksum
	}
	return c.decoder.DecodeAll(b.data, buf[:0])
}
