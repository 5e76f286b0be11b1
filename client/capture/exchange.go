package capture

import (
	"bytes"
	"context"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"trivet/internal/http/http1"
)

// maxFields bounds the memory for a parsed header, which is 32 bytes per field.
const maxFields = 1000

// A Destination is the port to which a caller has sent a request.
type Destination struct {
	// Cluster is [Store.Cluster].
	Cluster, Namespace, Workload string
	// Port is the container's port.
	Port int
}

// An Origin describes the connection of an exchange.
type Origin struct {
	Destination
	Intercept string
	// Wiretap is set if the caller does not receive the responses.
	Wiretap bool
	// From is the caller's address. It is zero for a replay.
	From netip.AddrPort
	// Pod is set if the exchange was caught there, with the application's response. It then has
	// no local process.
	Pod string
	// Network is "tcp" or "unix", and Address is that of the local process. A replay to a session or a workload has "pod".
	Network, Address string
	// Dial opens another connection to the local process. It is not encoded.
	Dial func(context.Context) (net.Conn, error) `json:"-"`
	// ReplayOf names the exchange that this one repeats, if any.
	ReplayOf string
	// Masking is [Store.Masking], or that of the exchange that this one repeats.
	Masking Masking `json:",omitzero"`
}

// Masking is what the user has said about the credentials in an exchange. It applies wherever that is shown or exported.
type Masking struct {
	// Fields has the names of further headers, parameters and fields that hold credentials.
	Fields []string `json:"fields,omitempty"`
	// Routes has the paths that the user has asked for. Their segments are no credentials.
	Routes []string `json:"routes,omitempty"`
}

// Timing holds the times of an exchange at the local process, or at the pod that caught it.
type Timing struct {
	Start time.Time
	// Sent is the time from Start to the end of the request body, and FirstByte to the
	// start of the response. They are 0 if the event has not happened.
	Sent, FirstByte time.Duration
	// Total is the time from Start to the end of the exchange, or else to the present.
	Total time.Duration
}

// An Exchange is a request and its final response.
type Exchange struct {
	ID uint64
	Origin
	Timing
	// Proto is "HTTP/1.0", "HTTP/1.1" or [HTTP2]. Target includes the query.
	Proto, Method, Target string
	// Status is 0 if there is no response.
	Status int
	// Done is set unless more of the response may follow.
	Done bool
	// Ending is set if the exchange was caught without a complete response.
	Ending            Ending
	Request, Response Message
}

// HTTP2 is the [Exchange.Proto] of HTTP/2.
const HTTP2 = "HTTP/2"

// A Message is a request or a response.
type Message struct {
	// Header has no pseudo-header fields. :authority appears as host.
	Header, Trailer Fields
	// Body is the first [MaxBody] of Size bytes, or none of a response that was caught only because
	// it broke off. It retains its Content-Encoding.
	Body []byte
	Size int64
	// FieldsTruncated is set if part of the head or the trailer is missing.
	FieldsTruncated bool
	// Complete is set if the message reached its end.
	Complete bool
}

// A Field is a header line. It may be malformed.
type Field struct{ Name, Value string }

// Is reports whether the field has one of the names, ignoring case.
func (f Field) Is(names ...string) bool {
	return slices.ContainsFunc(names, func(name string) bool { return len(name) == len(f.Name) && strings.EqualFold(f.Name, name) })
}

// Fields holds header lines in their original order and spelling.
type Fields []Field

// Get returns the values of the fields with a name, separated by commas.
func (fs Fields) Get(name string) string {
	values := make([]string, 0, 1) // the usual single value needs no allocation
	for _, f := range fs {
		if f.Is(name) {
			values = append(values, f.Value)
		}
	}
	return strings.Join(values, ", ")
}

// Without returns a copy that lacks the named fields.
func (fs Fields) Without(names ...string) Fields {
	return slices.DeleteFunc(slices.Clone(fs), func(f Field) bool { return f.Is(names...) })
}

func (c *snapshot) parse() *Exchange {
	e := &Exchange{ID: c.id, Origin: *c.origin, Timing: c.timing, Done: c.done, Ending: c.ending}
	requestLine := e.Request.parse(&c.request, c.requestParts)
	statusLine := e.Response.parse(&c.response, c.responseParts)
	if c.http2 {
		e.applyPseudoFields()
		return e
	}
	e.Method, e.Target, _ = strings.Cut(requestLine, " ")
	if i := strings.LastIndex(e.Target, " HTTP/1."); i >= 0 {
		e.Target, e.Proto = strings.Trim(e.Target[:i], " "), e.Target[i+1:]
	}
	if words := strings.Fields(statusLine); len(words) > 1 {
		e.Status, _ = strconv.Atoi(words[1])
	}
	return e
}

func (e *Exchange) applyPseudoFields() {
	h := e.Request.Header
	e.Proto, e.Method, e.Target = HTTP2, h.Get(":method"), h.Get(":path")
	if host := h.Get(":authority"); host != "" {
		h = append(Fields{{"host", host}}, h.Without("host")...)
	}
	e.Request.Header = h.Without(":method", ":path", ":scheme", ":authority")
	e.Status, _ = strconv.Atoi(e.Response.Header.Get(":status"))
	e.Response.Header = e.Response.Header.Without(":status")
}

func (m *Message) parse(raw *rawMessage, parts [numParts][]byte) (startLine string) {
	m.Body, m.Size, m.Complete = parts[body], raw.seen[body], raw.complete
	m.FieldsTruncated = max(raw.seen[head], raw.seen[trailer]) > MaxHead
	line, rest, _ := bytes.Cut(parts[head], []byte("\n"))
	m.Header, m.Trailer = m.listFields(rest), m.listFields(parts[trailer])
	return string(line)
}

// listFields returns the fields in lines, including those that a server may refuse.
func (m *Message) listFields(lines []byte) (fields Fields) {
	for len(lines) > 0 {
		f, rest, regular := http1.CutField(lines)
		lines = rest
		switch {
		case len(bytes.TrimSpace(f.Name)) == 0:
		case len(fields) == maxFields:
			m.FieldsTruncated = true
			return fields
		case regular:
			fields = append(fields, Field{string(f.Name), string(f.Value)})
		default:
			fields = append(fields, Field{string(bytes.TrimSpace(f.Name)), unfold(f.Value)})
		}
	}
	return fields
}

// unfold joins the lines of a value with spaces (RFC 9112, section 5.2).
func unfold(value []byte) string {
	var parts []string
	for line := range bytes.Lines(value) {
		parts = append(parts, string(bytes.TrimSpace(line)))
	}
	return strings.TrimSpace(strings.Join(parts, " "))
}
