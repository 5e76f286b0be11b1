package modbundle

import (
	"cmp"
	"encoding/json"
	"errors"
	"slices"
	"strings"
	"time"

	"trivet/internal/config"
)

// An Output describes where the rows of one table come from, and their columns.
type Output struct {
	// Events names the ring buffer, the perf event array, or the iterator programs separated
	// by commas, that deliver events. Exactly one of Events and Poll is set.
	Events string `json:"events,omitempty"`
	Poll   *Poll  `json:"poll,omitempty"`
	// Struct names the C type of a row: the guest's output or, without a guest, an
	// event.
	Struct string `json:"struct,omitempty"`
	// Size is the size of that type in bytes. The default follows from the columns.
	Size    int     `json:"size,omitempty"`
	Framing Framing `json:"framing,omitempty"`
	// Columns lists the fields of a row in output order.
	Columns []Column `json:"columns,omitempty"`
	// Metrics declares the metrics of nodes that enable the Prometheus sink. The
	// default is derived from the columns.
	Metrics []Metric `json:"metrics,omitempty"`
}

// Source returns the name of the buffer, iterator or map, or the variables separated by
// commas. It is empty if o names none.
func (o *Output) Source() string {
	if o.Poll == nil {
		return o.Events
	}
	return cmp.Or(o.Poll.Map, strings.Join(o.Poll.Variables, ","))
}

// EventSources returns the names in Events.
func (o *Output) EventSources() []string { return strings.Split(o.Events, ",") }

// Framing tells how the sizes of events relate to [Output.Size]. By default, an
// event of another size counts as failed.
type Framing string

// Framings.
const (
	// Variable accepts any size. Arrays end with the event, and later fields are NULL.
	Variable Framing = "variable"
	// Mixed counts events of other sizes as filtered.
	Mixed Framing = "mixed"
)

// Poll describes a map or a set of global variables that is read periodically.
type Poll struct {
	// Map names a hash or array map.
	Map string `json:"map,omitempty"`
	// Variables names globals. Their concatenation is the value of a single entry.
	Variables []string `json:"variables,omitempty"`
	// Elements splits Variables, which are arrays of this length, into one entry per
	// element. The key is the index, as a u32.
	Elements int `json:"elements,omitempty"`
	// Every is the interval. The default is one second.
	Every config.Duration `json:"every,omitempty"`
	// Drain removes each entry of a hash map when it is read, so that a row tells of one interval.
	Drain bool `json:"drain,omitempty"`
}

const minPollInterval = 100 * time.Millisecond

// Interval returns the time between polls.
func (p *Poll) Interval() time.Duration { return cmp.Or(p.Every.Duration(), time.Second) }

// MapSize overrides the dimensions of a map. Zero keeps the object's value.
type MapSize struct {
	// Entries is max_entries. For a ring buffer it is the size in bytes, and for a
	// perf event array the size of each CPU's buffer.
	Entries uint32 `json:"entries,omitempty"`
	// ValueSize is in bytes. Stack trace maps use 8 for each frame.
	ValueSize uint32 `json:"valueSize,omitempty"`
}

// A Literal is the text of a YAML scalar. A list becomes comma-separated text.
type Literal string

// UnmarshalJSON implements json.Unmarshaler.
func (l *Literal) UnmarshalJSON(data []byte) error {
	switch data[0] {
	case '"':
		return json.Unmarshal(data, (*string)(l))
	case '{', 'n':
		return errors.New("want a number, a boolean, a string or a list")
	case '[':
		*l = Literal(strings.NewReplacer("[", "", "]", "", `"`, "").Replace(string(data)))
	default:
		*l = Literal(data)
	}
	return nil
}

func (m *Manifest) validateOutput() error {
	var p problems
	p.require(m.Size >= 0 && m.Size <= MaxRecordSize, "size: must be between 0 and %d", MaxRecordSize)
	p.require(m.Framing == "" || m.Framing == Variable || m.Framing == Mixed, "framing %q: want variable or mixed", m.Framing)
	if m.Decoder != "" {
		p.require(m.Decoder == RequestsDecoder, "decoder %q: want %s", m.Decoder, RequestsDecoder)
		p.require(m.Poll == nil && m.WasmFunction == "" && m.Struct == "" && m.Framing == "" && !m.Sample,
			"decoder: cannot be combined with poll, wasmFunction, struct, framing or sample")
	}
	if m.Poll == nil {
		hasInvalidName := slices.ContainsFunc(m.EventSources(), func(name string) bool { return !isIdentifier(name) })
		p.require(!hasInvalidName, "events %q: want the name of a ring buffer, a perf event array or an iterator", m.Events)
		return errors.Join(p...)
	}
	p.require(m.Events == "" && m.Struct == "" && m.Framing == "" && !m.Sample,
		"poll: cannot be combined with events, struct, framing or sample")
	p.require((m.Poll.Map == "") != (len(m.Poll.Variables) == 0), "poll: want either map or variables")
	p.require(m.Poll.Elements == 0 || (m.Poll.Elements > 0 && m.Poll.Map == ""), "poll.elements: want a positive number, with variables")
	p.require(m.Poll.Interval() >= minPollInterval, "poll.every: must be at least %s", minPollInterval)
	return errors.Join(p...)
}
