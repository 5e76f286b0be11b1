//go:build linux

package instance

import (
	"fmt"

	"trivet/node/module/row"
	"trivet/rowset"
)

// batchBytes is the size at which a block is passed to the sink.
const batchBytes = 64 << 10

// A rowBuffer collects decoded rows for the sink.
type rowBuffer struct {
	decoder *row.Decoder
	size    int // of one record
	block   rowset.Block
	sink    func(rowset.Block)
}

func (b *rowBuffer) full() bool { return len(b.block.Data) >= batchBytes }

func (b *rowBuffer) appendRecord(record []byte) {
	b.block.Data = b.decoder.AppendRow(b.block.Data, record)
	b.block.Len++
}

// appendRecords decodes concatenated records.
func (b *rowBuffer) appendRecords(records []byte) {
	for ; len(records) >= b.size; records = records[b.size:] {
		b.appendRecord(records[:b.size])
		if b.full() {
			b.send()
		}
	}
}

func (b *rowBuffer) send() {
	if b.block.Len > 0 {
		b.sink(b.block)
	}
	b.block.Data, b.block.Len = b.block.Data[:0], 0
}

// passthrough is the converter for modules without a guest. It decodes each event in
// the kernel's buffer, without a copy.
type passthrough struct {
	rows     *rowBuffer
	variable bool
	// rejected counts the events with the wrong size, of which lastSize is the latest.
	rejected, lastSize int
}

func (p *passthrough) put(event []byte) bool {
	switch padding := len(event) - p.rows.size; {
	case p.rows.full():
		return false
	case p.variable || (padding >= 0 && padding < 8):
		// A perf buffer pads its records to a multiple of 8 bytes.
		p.rows.appendRecord(event)
	default:
		p.rejected, p.lastSize = p.rejected+1, len(event)
	}
	return true
}

func (p *passthrough) flush() (lost int, err error) {
	lost, p.rejected = p.rejected, 0
	if lost > 0 {
		err = fmt.Errorf("columns describe a %d-byte row, but %d events had a different size, such as %d", p.rows.size, lost, p.lastSize)
	}
	return lost, err
}

func (*passthrough) tick() error  { return nil }
func (*passthrough) close() error { return nil }
