//go:build linux

package logstore

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"os"
	"slices"

	"trivet/internal/sys/fsutil"
)

// The parts of the bbolt file format needed for validation. On a corrupt file,
// bbolt follows bad offsets and panics, sometimes on its own goroutines, so files
// are first read here with bounds checks.
const (
	boltMagic      = 0xED0CDAED
	boltVersion    = 2
	boltPageHeader = 16
	boltElement    = 16
	boltMetaSum    = 56 // offset of the checksum in a meta page's body
	boltBucket     = 16 // header of a bucket in a leaf's value
	noFreelist     = ^uint64(0)
	maxBoltDepth   = 64

	flagBranch   = 0x01
	flagLeaf     = 0x02
	flagFreelist = 0x10
	flagIsBucket = 0x01
)

// boltBuckets lists raft-boltdb's buckets. Unknown buckets and stable keys count as
// corruption, because a damaged name would silently lose the log, term or vote.
var boltBuckets = []string{"conf", boltLogs}

const boltLogs = "logs"

// checkBolt locks a bbolt file and validates every reachable page.
func checkBolt(path string) error {
	ctx, cancel := context.WithTimeout(context.Background(), lockTimeout)
	defer cancel()
	lock, err := fsutil.Lock(ctx, path) // the same exclusive lock that bbolt takes
	if errors.Is(err, fsutil.ErrLocked) {
		return inUse(path, fsutil.ErrLocked)
	}
	if err != nil {
		return err
	}
	defer lock.Close()
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	c := &boltChecker{file: f, seen: make(map[uint64]bool)}
	if err := c.check(); err != nil {
		var e *os.PathError
		if errors.As(err, &e) {
			return corrupt(path, "a page", err)
		}
		return corrupt(path, "the log", err)
	}
	return nil
}

type boltChecker struct {
	file     *os.File
	pageSize uint64
	pages    uint64 // high-water mark: pages in use are below it
	seen     map[uint64]bool
}

type boltMeta struct {
	pageSize             uint32
	root, freelist, high uint64
	txid                 uint64
}

func readMeta(body []byte) (m boltMeta, err error) {
	n := binary.NativeEndian
	sum := fnv.New64a()
	_, _ = sum.Write(body[:boltMetaSum])
	switch {
	case n.Uint32(body) != boltMagic || n.Uint32(body[4:]) != boltVersion:
		return m, errors.New("bad magic number or version")
	case n.Uint64(body[boltMetaSum:]) != sum.Sum64():
		return m, errChecksum
	}
	return boltMeta{
		pageSize: n.Uint32(body[8:]), root: n.Uint64(body[16:]), freelist: n.Uint64(body[32:]), high: n.Uint64(body[40:]),
		txid: n.Uint64(body[48:]),
	}, nil
}

// check walks the file from the newer meta page. Both must be valid, or bbolt would
// fall back to the other and lose the last write. They are smaller than a sector,
// so power loss cannot tear them.
func (c *boltChecker) check() error {
	var head [boltPageHeader + boltMetaSum + 8]byte
	if _, err := c.file.ReadAt(head[:], 0); err != nil {
		return fmt.Errorf("read meta page 0: %w", err)
	}
	a, err := readMeta(head[boltPageHeader:])
	if err != nil {
		return fmt.Errorf("meta page 0: %w", err)
	}
	if a.pageSize < 512 || a.pageSize > 1<<20 {
		return fmt.Errorf("meta page 0: invalid page size %d", a.pageSize)
	}
	if _, err := c.file.ReadAt(head[:], int64(a.pageSize)); err != nil {
		return fmt.Errorf("read meta page 1: %w", err)
	}
	b, err := readMeta(head[boltPageHeader:])
	if err != nil {
		return fmt.Errorf("meta page 1: %w", err)
	}
	// bbolt writes the two meta pages in turn.
	if a.txid < b.txid {
		a = b
	}
	st, err := c.file.Stat()
	if err != nil {
		return err
	}
	c.pageSize, c.pages = uint64(a.pageSize), a.high
	if have := uint64(st.Size()) / c.pageSize; c.pages > have {
		return fmt.Errorf("file truncated to %d of %d pages", have, c.pages)
	}
	if a.freelist != noFreelist {
		if err := c.checkFreelist(a.freelist); err != nil {
			return err
		}
	}
	return c.checkTree(span{page: a.root, keys: boltBuckets, buckets: true}, 0)
}

// readPage reads a page with its overflow and checks its header.
func (c *boltChecker) readPage(id uint64) ([]byte, error) {
	if id < 2 || id >= c.pages {
		return nil, fmt.Errorf("page %d is outside of the file", id)
	}
	var head [boltPageHeader]byte
	if _, err := c.file.ReadAt(head[:], int64(id*c.pageSize)); err != nil {
		return nil, fmt.Errorf("read page %d: %w", id, err)
	}
	n := binary.NativeEndian
	overflow := uint64(n.Uint32(head[12:]))
	if got := n.Uint64(head[:]); got != id {
		return nil, fmt.Errorf("page %d has ID %d in its header", id, got)
	}
	if id+overflow >= c.pages {
		return nil, fmt.Errorf("page %d is longer than the file", id)
	}
	for i := id; i <= id+overflow; i++ {
		if c.seen[i] {
			return nil, fmt.Errorf("page %d is used twice", i)
		}
		c.seen[i] = true
	}
	body := make([]byte, (overflow+1)*c.pageSize)
	if _, err := c.file.ReadAt(body, int64(id*c.pageSize)); err != nil {
		return nil, fmt.Errorf("read page %d: %w", id, err)
	}
	return body, nil
}

func (c *boltChecker) checkFreelist(id uint64) error {
	p, err := c.readPage(id)
	if err != nil {
		return err
	}
	n := binary.NativeEndian
	count, at := uint64(n.Uint16(p[10:])), uint64(boltPageHeader)
	if n.Uint16(p[8:]) != flagFreelist {
		return fmt.Errorf("page %d is not a freelist", id)
	}
	if count == 0xFFFF {
		count, at = n.Uint64(p[at:]), at+8
	}
	if count > (uint64(len(p))-at)/8 {
		return fmt.Errorf("page %d lists too many free pages", id)
	}
	for i := range count {
		free := n.Uint64(p[at+8*i:])
		if free < 2 || free >= c.pages || c.seen[free] {
			return fmt.Errorf("page %d lists page %d as free", id, free)
		}
		c.seen[free] = true
	}
	return nil
}

// A span is a subtree of a bucket and the constraints on its keys.
type span struct {
	page uint64
	// low <= key < high; nil means no bound.
	low, high []byte
	// keys lists the valid keys. Nil allows any 8-byte log index.
	keys []string
	// buckets reports that the values are buckets.
	buckets bool
}

func (x span) allows(key []byte) bool {
	inRange := bytes.Compare(key, x.low) >= 0 && (x.high == nil || bytes.Compare(key, x.high) < 0)
	if !inRange {
		return false
	}
	if x.keys == nil {
		return len(key) == 8
	}
	return slices.Contains(x.keys, string(key))
}

// checkTree walks the pages of a span.
func (c *boltChecker) checkTree(x span, depth int) error {
	if depth > maxBoltDepth {
		return fmt.Errorf("page %d is too deep", x.page)
	}
	p, err := c.readPage(x.page)
	if err != nil {
		return err
	}
	if err := c.checkElements(p, x, depth); err != nil {
		return fmt.Errorf("page %d: %w", x.page, err)
	}
	return nil
}

// checkElements validates a branch or leaf page.
func (c *boltChecker) checkElements(p []byte, x span, depth int) error {
	page, err := parseTreePage(p)
	if err != nil {
		return err
	}
	// Keys and values must directly follow the element headers. This detects a count
	// that is too small, which would hide entries.
	end := boltPageHeader + page.count*boltElement
	var prev []byte
	for i := range page.count {
		e, err := page.element(i)
		if err != nil {
			return err
		}
		if e.from != end {
			return fmt.Errorf("element %d: offset is %d, want %d", i, e.from, end)
		}
		end += uint64(len(e.key) + len(e.value))
		ascending := prev == nil || bytes.Compare(prev, e.key) < 0
		if !ascending || !x.allows(e.key) {
			return fmt.Errorf("element %d: unexpected key %x", i, e.key)
		}
		prev = e.key
		if page.flags == flagBranch {
			err = c.checkBranchElement(page, i, e, x, depth)
		} else {
			err = c.checkLeafElement(i, e, x, depth)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// checkBranchElement validates the subtree of e, which is element i of page. Its keys must be at least that
// of e, and less than that of the next element.
func (c *boltChecker) checkBranchElement(page treePage, i uint64, e boltElem, x span, depth int) error {
	child := span{page: e.page, low: e.key, high: x.high, keys: x.keys, buckets: x.buckets}
	if i+1 < page.count {
		// checkElements validates this element next.
		next, err := page.element(i + 1)
		if err != nil {
			return err
		}
		child.high = next.key
	}
	return c.checkTree(child, depth+1)
}

// checkLeafElement validates the flags of e, which is element i of a leaf, and its bucket if it has one.
func (c *boltChecker) checkLeafElement(i uint64, e boltElem, x span, depth int) error {
	if (e.flags == flagIsBucket) != x.buckets || e.flags&^flagIsBucket != 0 {
		return fmt.Errorf("element %d: unexpected flags %#x", i, e.flags)
	}
	if !x.buckets {
		return nil
	}
	if err := c.checkBucket(e.key, e.value, depth); err != nil {
		return fmt.Errorf("bucket %q: %w", e.key, err)
	}
	return nil
}

// A treePage is a branch or leaf page with a valid header.
type treePage struct {
	data  []byte
	flags uint16
	count uint64 // of elements
}

func parseTreePage(p []byte) (treePage, error) {
	n := binary.NativeEndian
	flags, count := n.Uint16(p[8:]), uint64(n.Uint16(p[10:]))
	if flags != flagBranch && flags != flagLeaf {
		return treePage{}, fmt.Errorf("unknown flags %#x", flags)
	}
	emptyBranch := flags == flagBranch && count == 0
	if emptyBranch || boltPageHeader+count*boltElement > uint64(len(p)) {
		return treePage{}, fmt.Errorf("invalid element count %d", count)
	}
	if count == 0 && slices.ContainsFunc(p[boltPageHeader:], func(b byte) bool { return b != 0 }) {
		return treePage{}, errors.New("empty page contains data")
	}
	return treePage{data: p, flags: flags, count: count}, nil
}

// element reads element i, which must be less than p.count.
func (p treePage) element(i uint64) (boltElem, error) {
	e, err := readElement(p.data, boltPageHeader+i*boltElement, p.flags)
	if err != nil {
		return e, fmt.Errorf("element %d: %w", i, err)
	}
	return e, nil
}

// checkBucket validates a bucket. Small buckets are stored inline in v.
func (c *boltChecker) checkBucket(name, v []byte, depth int) error {
	if len(v) < boltBucket {
		return errors.New("truncated header")
	}
	x := span{page: binary.NativeEndian.Uint64(v)}
	if string(name) != boltLogs {
		x.keys = stableKeys
	}
	if x.page != 0 {
		return c.checkTree(x, depth+1)
	}
	inline := v[boltBucket:]
	if len(inline) < boltPageHeader || binary.NativeEndian.Uint16(inline[8:]) != flagLeaf {
		return errors.New("invalid inline page")
	}
	return c.checkElements(inline, x, depth+1)
}

type boltElem struct {
	flags      uint32
	key, value []byte
	page       uint64
	from       uint64 // where the key begins
}

func readElement(p []byte, at uint64, flags uint16) (e boltElem, err error) {
	n := binary.NativeEndian
	var pos, ksize, vsize uint64
	if flags == flagBranch {
		pos, ksize, e.page = uint64(n.Uint32(p[at:])), uint64(n.Uint32(p[at+4:])), n.Uint64(p[at+8:])
	} else {
		e.flags = n.Uint32(p[at:])
		pos, ksize, vsize = uint64(n.Uint32(p[at+4:])), uint64(n.Uint32(p[at+8:])), uint64(n.Uint32(p[at+12:]))
	}
	from := at + pos
	e.from = from
	if from+ksize+vsize > uint64(len(p)) || pos < boltElement {
		return e, errors.New("offset out of range")
	}
	e.key, e.value = p[from:from+ksize], p[from+ksize:from+ksize+vsize]
	return e, nil
}
