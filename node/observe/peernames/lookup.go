package peernames

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"trivet/internal/rows/rowproto"
	"trivet/rowset"
)

const (
	// maxWait is how long a block waits for the servers.
	maxWait = 500 * time.Millisecond
	// warningTime is how long rows without an answer cause a warning.
	warningTime = time.Minute
)

var (
	// localhost stands for all loopback addresses.
	localhost = netip.AddrFrom4([4]byte{127, 0, 0, 1})
	// dockerDNS is the loopback address at which Docker answers in a container's network.
	dockerDNS = netip.AddrFrom4([4]byte{127, 0, 0, 11})
)

// A Lookup annotates the rows of one module. Only Warnings may be called concurrently.
type Lookup struct {
	resolver *Resolver
	columns  rowset.Columns
	// The positions of columns. address and port may be -1.
	address, port, namespace, pod, workload int

	data []byte
	// missedAt is when a row last lacked an answer. The resolver's mutex guards it.
	missedAt time.Time
}

// Open returns a Lookup for rows with the given columns, which include the names of pods.
func (r *Resolver) Open(columns rowset.Columns) *Lookup {
	return &Lookup{
		resolver:  r,
		columns:   columns.WithPeerNames(),
		address:   columns.IndexRole(rowset.RolePeerAddress),
		port:      columns.IndexRole(rowset.RolePeerPort),
		namespace: columns.Index(rowset.ColumnNamespace),
		pod:       columns.Index(rowset.ColumnPod),
		workload:  columns.Index(rowset.ColumnWorkload),
	}
}

// Annotate returns the valid block b with the columns of [rowset.Columns.WithPeerNames]. The
// next call overwrites the result.
func (l *Lookup) Annotate(b rowset.Block) rowset.Block {
	if l.address < 0 {
		return b
	}
	l.resolver.mu.Lock()
	defer l.resolver.mu.Unlock()
	awaited, missed := l.appendNames(b)
	if len(awaited) > 0 {
		l.resolver.awaitLocked(awaited, maxWait)
		_, missed = l.appendNames(b)
	}
	if missed {
		l.missedAt = time.Now()
	}
	return rowset.Block{Columns: l.columns, Len: b.Len, Data: l.data}
}

// appendNames fills l.data. It reports whether any row lacks an answer, and returns the
// entries that are worth waiting for.
func (l *Lookup) appendNames(b rowset.Block) (awaited []*entry, missed bool) {
	now, data := time.Now(), l.data[:0]
	for row, raw := range b.Select(0, l.address, l.port, l.namespace, l.pod, l.workload) {
		data = append(data, raw...)
		addr, ok := l.readAddress(row)
		if !ok {
			data = appendPeer(data, "", "", "")
			continue
		}
		// Counting back from now keeps the answers' ages safe from a step of the clock.
		at := now
		if row[0].Valid {
			at = now.Add(min(time.Duration(int64(row[0].Number)-now.UnixNano()), 0))
		}
		e := l.resolver.findLocked(row[l.namespace].Bytes, addr, now)
		if e.covers(at) {
			data = l.appendAnswer(data, row, e, at)
			continue
		}
		if e != nil && e.answer != nil && e.hasOwner() {
			data = l.appendAnswer(data, row, e, at) // unless a newer answer comes in time
		} else {
			data, missed = appendPeer(data, "", "", ""), true
		}
		if l.resolver.mayWaitLocked(e, now) {
			awaited = append(awaited, e)
		}
	}
	l.data = data
	return awaited, missed
}

// readAddress returns the address to look up, if the row's peer can have a name.
func (l *Lookup) readAddress(row []rowset.Value) (_ netip.Addr, ok bool) {
	addr, _ := netip.AddrFromSlice(row[l.address].Bytes)
	addr = addr.Unmap()
	if addr.IsLoopback() {
		return localhost, row[l.namespace].Valid && addr != dockerDNS
	}
	return addr, addr.IsGlobalUnicast()
}

func (l *Lookup) appendAnswer(data []byte, row []rowset.Value, e *entry, at time.Time) []byte {
	if e.addr == localhost {
		if slices.Contains(e.answer.GetHostNetworkPods(), string(row[l.pod].Bytes)) {
			return appendPeer(data, "", "", "") // any process of the machine
		}
		data = rowset.AppendValue(data, rowset.Text, row[l.namespace])
		return rowset.AppendNull(rowset.AppendValue(data, rowset.Text, row[l.workload]))
	}
	owner := e.findOwner(at)
	service := owner.GetService()
	if l.port >= 0 {
		service = cmp.Or(service, owner.GetHeadlessServices()[uint32(row[l.port].Number)])
	}
	if service == "" && owner.GetWorkload() == "" {
		return appendPeer(data, "", "", "") // another port of a machine outside the cluster
	}
	return appendPeer(data, owner.GetNamespace(), owner.GetWorkload(), service)
}

func appendPeer(data []byte, namespace, workload, service string) []byte {
	for _, name := range [...]string{namespace, workload, service} {
		data = rowset.AppendBytesOrNull(data, name)
	}
	return data
}

// Warnings says why recent rows lack the names of their peers.
func (l *Lookup) Warnings() []string {
	l.resolver.mu.Lock()
	defer l.resolver.mu.Unlock()
	switch {
	case time.Since(l.missedAt) > warningTime:
		return nil
	case l.resolver.err != nil:
		return []string{fmt.Sprintf(rowproto.PeerWarning+"cannot look them up on the servers: %v", l.resolver.err)}
	}
	return []string{rowproto.PeerWarning + "the servers were slow, or the node's pods used too many new addresses"}
}
