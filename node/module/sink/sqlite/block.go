package sqlite

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math"
	"time"

	"github.com/klauspost/compress/zstd"

	"trivet/node/module/sink"
	"trivet/proto/trivet/row/v1/rowset"
)

// codecConcurrency bounds the memory for compression, about 1 MiB each.
const codecConcurrency = 4

// A storedBlock is one row of the blocks table. Times are in Unix nanoseconds.
type storedBlock struct {
	first, count     uint64 // row IDs
	earliest, latest int64  // bounds of the time column
	written          int64
	checksum         uint32
	size             int64  // of data
	data             []byte // compressed; nil unless it was requested
}

// computeChecksum detects damage that leaves SQLite's own structures intact.
func (b storedBlock) computeChecksum() uint32 {
	ids := binary.AppendUvarint(binary.AppendUvarint(nil, b.first), b.count)
	return crc32.Update(crc32.ChecksumIEEE(ids), crc32.IEEETable, b.data)
}

// gap returns the gap that the loss of b leaves.
func (b storedBlock) gap(cause Cause) Gap {
	return Gap{Cause: cause, From: time.Unix(0, b.earliest), To: time.Unix(0, b.latest), Rows: b.count}
}

// summarize returns the row count and the times of a non-empty block that is written now.
func summarize(b rowset.Block, now time.Time) storedBlock {
	s := storedBlock{count: uint64(b.Len), earliest: math.MaxInt64, latest: math.MinInt64, written: now.UnixNano()}
	for row := range b.Select(0) {
		at := s.written
		if row[0].Valid {
			at = int64(row[0].Number)
		}
		s.earliest, s.latest = min(s.earliest, at), max(s.latest, at)
	}
	return s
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

func (c *codec) pack(b rowset.Block, first uint64, now time.Time) storedBlock {
	s := summarize(b, now)
	s.first, s.data = first, c.encoder.EncodeAll(b.Data, make([]byte, 0, len(b.Data)/6))
	s.checksum = s.computeChecksum()
	return s
}

// unpack returns the encoded rows of b, reusing buf.
func (c *codec) unpack(b storedBlock, buf []byte) ([]byte, error) {
	if b.checksum != b.computeChecksum() {
		return nil, errors.New("checksum mismatch")
	}
	return c.decoder.DecodeAll(b.data, buf[:0])
}
