package requestcount

import (
	"cmp"
	"iter"
	"maps"
	"net/netip"
	"slices"
	"time"

	"trivet/internal/recent"
	"trivet/rowset"
)

const (
	// MaxSeries limits the series of one pod, or of all processes outside pods. It has room for the
	// statements of a large application.
	MaxSeries = 512
	// shrunkSeries is the number of series that remain when a pod has reached that limit.
	shrunkSeries = MaxSeries * 3 / 4
	// troubleWeight is the number of ordinary requests that a failure, or a second of the longest
	// latency, outweighs when series compete for room.
	troubleWeight = 100
	// maxKnown limits Table.known, in which many rows can lead to one series.
	maxKnown = 16 * MaxSeries
)

// A Series holds the requests with one key.
type Series struct {
	Key
	// Cells is ordered by interval, and then by latency.
	Cells []*Cell

	// A Counter sets these when it first adds to the series.
	calls  *callLog
	callID uint32
	// combined is set once other series were moved into this one.
	combined bool
}

// cell returns the cell for a request, in intervals of the length step.
func (s *Series) cell(start time.Time, latency, step time.Duration) *Cell {
	interval, ceiling := start.UnixNano()/int64(step), Ceiling(latency)
	i, found := slices.BinarySearchFunc(s.Cells, interval, func(c *Cell, interval int64) int {
		return cmp.Or(cmp.Compare(c.First.UnixNano()/int64(step), interval), cmp.Compare(Ceiling(c.Max), ceiling))
	})
	if !found {
		s.Cells = slices.Insert(s.Cells, i, &Cell{First: start, Max: latency})
	}
	return s.Cells[i]
}

func (s *Series) merge(cells []*Cell, step time.Duration) {
	for _, c := range cells {
		s.cell(c.First, c.Max, step).Merge(c)
	}
}

func (s *Series) total() (sum Cell) {
	for _, c := range s.Cells {
		sum.Requests, sum.Max = sum.Requests+c.Requests, max(sum.Max, c.Max)
	}
	return sum
}

func (s *Series) importance() float64 {
	total := s.total()
	return float64(total.Requests*s.weight()) + troubleWeight*total.Max.Seconds()
}

// weight returns the number of ordinary requests that one with this key outweighs.
func (k *Key) weight() uint64 {
	if k.Outcome == "error" || k.Outcome == "unanswered" {
		return troubleWeight
	}
	return 1
}

// coarser returns the key into which k is combined with similar keys. Repeated calls end at one
// key for each container, side and outcome.
func (k Key) coarser() Key {
	switch hasName := k.PeerWorkload+k.PeerService+k.PeerHost != ""; {
	case k.Peer.IsValid() && (k.Served || k.PeerWorkload != ""):
		k.Peer = netip.AddrPort{}
	case k.Name != Other && k.Operation+k.Name != "":
		k.Operation, k.Name = "", Other
	case k.Peer.IsValid() || hasName:
		k.Peer, k.PeerNamespace, k.PeerWorkload, k.PeerService, k.PeerHost = netip.AddrPort{}, "", "", "", ""
	case k.Workload == "" && k.Command != Other:
		k.Command = Other
	default:
		k.Status, k.Protocol = Other, ""
	}
	return k
}

// A podID identifies a pod. It is zero for the processes outside pods.
type podID struct{ namespace, pod string }

// A Table holds at most [MaxSeries] series for each pod. Beyond that, paths that differ in a parameter
// are combined, and then the series with the least traffic and trouble. No request is lost that way.
// A Table is not safe for concurrent use.
type Table struct {
	step time.Duration
	pods map[podID]map[Key]*Series
	// known finds the series of a row by its identity, without decoding its key. It is cleared
	// whenever series are removed. identity is scratch space.
	known    map[string]*Series
	identity []byte
	// sightings counts the series that each path has begun, up to recurring. It outlasts them, so that
	// a route with little traffic is known to recur during a flood.
	sightings recent.Map[uint8]
}

// NewTable returns a table whose intervals have the length step.
func NewTable(step time.Duration) *Table {
	return &Table{step: step, pods: make(map[podID]map[Key]*Series), known: make(map[string]*Series)}
}

// Series yields the series in no order.
func (t *Table) Series() iter.Seq[*Series] {
	return func(yield func(*Series) bool) {
		for _, pod := range t.pods {
			for _, s := range pod {
				if !yield(s) {
					return
				}
			}
		}
	}
}

// Merge adds a valid block with the [Columns]. It forgets the addresses of callers that have a name,
// because every pod of a workload may call every pod of another.
func (t *Table) Merge(b rowset.Block) error {
	for r := range Rows(b) {
		s := t.find(r, func(k *Key) bool {
			if k.Served && k.PeerWorkload != "" {
				k.Peer = netip.AddrPort{}
			}
			return true
		})
		for data := r.value(colCells).Bytes; len(data) > 0; {
			c, rest, err := decodeCell(data)
			if err != nil {
				return err
			}
			s.cell(c.First, c.Max, t.step).Merge(c)
			data = rest
		}
	}
	return nil
}

// Blocks yields a row with the [Columns] for each series.
func (t *Table) Blocks() iter.Seq[rowset.Block] {
	return func(yield func(rowset.Block) bool) {
		columns := Columns(false)
		for s := range t.Series() {
			if len(s.Cells) > 0 && !yield(rowset.Block{Columns: columns, Len: 1, Data: appendRow(nil, &s.Key, s.Cells)}) {
				return
			}
		}
	}
}

// find returns the series of a row, whose key it first passes to adjust. That reports whether
// the same series will do for later rows with the key.
func (t *Table) find(r *Row, adjust func(*Key) bool) *Series {
	t.identity = r.appendIdentity(t.identity[:0])
	s := t.known[string(t.identity)]
	if s == nil {
		k := r.Key()
		isFinal := adjust(&k)
		s = t.series(k)
		if !isFinal {
			return s
		}
		if len(t.known) >= maxKnown {
			clear(t.known)
		}
		t.known[string(t.identity)] = s
	}
	return s
}

// series returns the series of k. The next call may combine it with others.
func (t *Table) series(k Key) *Series {
	id := podID{k.Namespace, k.Pod}
	pod := t.pods[id]
	if pod == nil {
		pod = make(map[Key]*Series)
		t.pods[id] = pod
	}
	if s := pod[k]; s != nil {
		return s
	}
	if len(pod) >= MaxSeries {
		t.shrink(pod)
	}
	t.notePath(&k)
	return ensureSeries(pod, k)
}

func ensureSeries(pod map[Key]*Series, k Key) *Series {
	s := pod[k]
	if s == nil {
		s = &Series{Key: k}
		pod[k] = s
	}
	return s
}

// shrink frees a quarter of a pod's series.
func (t *Table) shrink(pod map[Key]*Series) {
	clear(t.known)
	t.combinePaths(pod)
	// Only a pod with a hundred containers could keep the loop going.
	for range MaxSeries {
		excess := len(pod) - shrunkSeries
		if excess <= 0 {
			return
		}
		all, importance := slices.Collect(maps.Values(pod)), make(map[*Series]float64)
		for _, s := range all {
			importance[s] = s.importance()
		}
		slices.SortFunc(all, func(a, b *Series) int { return cmp.Compare(importance[a], importance[b]) })
		// Series can be combined only if there are several to choose from.
		for _, s := range all[:excess+MaxSeries/8] {
			t.move(pod, s, s.coarser())
		}
	}
}

// move adds the cells of s to the series with another key.
func (t *Table) move(pod map[Key]*Series, s *Series, to Key) {
	if to != s.Key {
		delete(pod, s.Key)
		target := ensureSeries(pod, to)
		target.merge(s.Cells, t.step)
		target.combined = true
	}
}

// drain removes the cells that need not stay, and returns a row for each.
func (t *Table) drain(columns rowset.Columns, stays func(*Cell) bool) (blocks []rowset.Block) {
	clear(t.known)
	for id, pod := range t.pods {
		b := rowset.Block{Columns: columns}
		for k, s := range pod {
			s.Cells = slices.DeleteFunc(s.Cells, func(c *Cell) bool {
				if !stays(c) {
					b.Data, b.Len = appendRow(b.Data, &k, []*Cell{c}), b.Len+1
				}
				return !stays(c)
			})
			if len(s.Cells) == 0 {
				delete(pod, k)
			}
		}
		if len(pod) == 0 {
			delete(t.pods, id)
		}
		if b.Len > 0 {
			blocks = append(blocks, b)
		}
	}
	return blocks
}
