// Package httpcatch defines which finished HTTP exchanges a catch selects, and how much of
// them it keeps.
//
// A status is one of:
//
//   - an HTTP status code, such as 503.
//   - a gRPC code by name or number, such as UNAVAILABLE. A call that the application drops is
//     UNAVAILABLE. One whose caller gives up before any response is both CANCELLED and
//     DEADLINE_EXCEEDED, because the two look alike on the wire.
//   - a class, such as 5xx. A gRPC call belongs to the class that google.rpc.Code gives for its
//     code. A response that the application drops is 5xx, as it is behind any proxy.
//   - [Failed].
package httpcatch

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"google.golang.org/genproto/googleapis/rpc/code"

	carrierv1 "trivet/proto/trivet/carrier/v1"
	nodev1 "trivet/proto/trivet/node/v1"

	"trivet/internal/lazyregexp"
)

// Failed is the status that stands for 5xx, all gRPC codes except OK, and requests whose
// caller gives up before any response.
const Failed = "failed"

const (
	// MaxBody is the number of bytes kept of a body.
	MaxBody = 1 << 20
	// MaxHead is the number of bytes kept of a head or a trailer.
	MaxHead = 64 << 10
)

// SlowGrace is how long a request that is already too slow may take to end, before it is sent unfinished.
const SlowGrace = 3 * time.Second

const (
	maxStatuses = 32
	maxText     = 256
	// maxSlowerThan bounds the time for which a node keeps a copy.
	maxSlowerThan = time.Hour
)

// SyntaxHint is the hint with which an error of [Parse] is reported to users.
const SyntaxHint = "a status is a code such as 503, a class such as 5xx, a gRPC code such as UNAVAILABLE, or " + Failed

var httpStatus = lazyregexp.New(`^[1-5](\d\d|xx)$`)

// A Status is a status in its canonical spelling.
type Status string

// Redirects is the class of all redirects.
const Redirects Status = "3xx"

// A Condition selects exchanges by their outcome. It is immutable.
type Condition struct {
	statuses   []string // in canonical spelling
	slowerThan time.Duration
	text       string
}

// Parse validates c. It returns nil if c is nil.
func Parse(c *nodev1.Catch) (*Condition, error) {
	out := &Condition{slowerThan: time.Duration(c.GetSlowerThan()), text: c.GetResponseText()}
	switch {
	case c == nil:
		return nil, nil
	case len(c.ProtoReflect().GetUnknown()) > 0:
		// To ignore a condition would select requests that nobody has asked for.
		return nil, errors.New("the catch has a condition that this version of trivet does not know")
	case len(out.text) > maxText || !utf8.ValidString(out.text):
		return nil, fmt.Errorf("the text to look for must be UTF-8 of at most %d bytes", maxText)
	case out.slowerThan < 0 || out.slowerThan > maxSlowerThan:
		return nil, fmt.Errorf("invalid duration %v: must be between 0 and 1h", out.slowerThan)
	case len(c.GetStatuses()) > maxStatuses:
		return nil, fmt.Errorf("a catch can have at most %d statuses", maxStatuses)
	case len(c.GetStatuses()) == 0 && out.slowerThan == 0 && out.text == "":
		return nil, errors.New("a catch needs a status, a duration or a text")
	}
	for _, text := range c.GetStatuses() {
		status, ok := parseStatus(text)
		if !ok {
			return nil, fmt.Errorf("invalid status %.40q", text)
		}
		out.statuses = append(out.statuses, status)
	}
	return out, nil
}

func parseStatus(text string) (canonical string, ok bool) {
	text = strings.ToLower(strings.TrimSpace(text))
	if text == Failed || httpStatus.MatchString(text) {
		return text, true
	}
	// Go spells the codes as DeadlineExceeded and Canceled.
	fold := strings.NewReplacer("_", "", "-", "", "ll", "l")
	for number, name := range code.Code_name {
		if text == strconv.Itoa(int(number)) || fold.Replace(text) == fold.Replace(strings.ToLower(name)) {
			return name, true
		}
	}
	return "", false
}

// SlowerThan returns the time that an exchange must exceed, or 0.
func (c *Condition) SlowerThan() time.Duration { return c.slowerThan }

// Lists reports whether c, which may be nil, names status itself. A code does not name its class.
func (c *Condition) Lists(status Status) bool {
	return c != nil && slices.Contains(c.statuses, string(status))
}

// FormatStatuses describes the statuses of c, as in "502 or 503".
func (c *Condition) FormatStatuses() string { return strings.Join(c.statuses, " or ") }

// Text returns the text that a matching response must also contain, or "".
func (c *Condition) Text() string { return c.text }

// Equal reports whether c and o, which may be nil, are the same.
func (c *Condition) Equal(o *Condition) bool {
	if c == nil || o == nil {
		return c == o
	}
	return c.slowerThan == o.slowerThan && c.text == o.text && slices.Equal(c.statuses, o.statuses)
}

// String describes c, as in "status 502 or 503, slower than 1s". It is empty for nil.
func (c *Condition) String() string {
	var parts []string
	if c != nil && len(c.statuses) > 0 {
		parts = append(parts, "status "+c.FormatStatuses())
	}
	if c != nil && c.slowerThan > 0 {
		parts = append(parts, "slower than "+c.slowerThan.String())
	}
	if c != nil && c.text != "" {
		parts = append(parts, fmt.Sprintf("%s%#q", textLabel, c.text))
	}
	return strings.Join(parts, ", ")
}

// HideText returns a result of [Condition.String] without the text to look for, which may be a caller's data.
func HideText(description string) string {
	if before, _, found := strings.Cut(description, textLabel); found {
		return before + textLabel + "(hidden)"
	}
	return description
}

// textLabel precedes the text, which ends the description of a condition.
const textLabel = "response contains "

// An Outcome holds the known results of an exchange.
type Outcome struct {
	// Status is the HTTP status code, or 0 before a response.
	Status int
	// GRPC is set for a gRPC call. GRPCStatus is the value of its grpc-status field, if any.
	GRPC       bool
	GRPCStatus string
	Ending     carrierv1.Caught_Ending
	Duration   time.Duration
}

// Match reports whether o satisfies c, apart from its text.
func (c *Condition) Match(o Outcome) bool { return o.Duration >= c.slowerThan && c.MatchStatus(o) }

// MatchStatus is like Match, but ignores the duration.
func (c *Condition) MatchStatus(o Outcome) bool {
	for _, status := range c.statuses { // slices.ContainsFunc would allocate
		if o.has(status) {
			return true
		}
	}
	return len(c.statuses) == 0
}

// has reports whether a canonical status describes o.
func (o Outcome) has(status string) bool {
	grpcCode, hasCode := o.findCode()
	unanswered := o.Status == 0 && o.Ending == carrierv1.Caught_ENDING_ABANDONED
	switch {
	case o.GRPC && o.Status == http.StatusOK && o.Ending == carrierv1.Caught_ENDING_PENDING:
		return false // the trailer will tell
	case status == Failed:
		return o.findClass() == 5 || grpcCode != code.Code_OK || unanswered
	case strings.HasSuffix(status, "xx"):
		return o.findClass() == int(status[0]-'0')
	case hasCode:
		// The HTTP status of a call that has a code is always 200.
		return status == grpcCode.String()
	case o.GRPC && unanswered:
		return status == code.Code_CANCELLED.String() || status == code.Code_DEADLINE_EXCEEDED.String()
	}
	return status == string(strconv.AppendInt(make([]byte, 0, len("200")), int64(o.Status), 10)) // which does not allocate
}

// findCode returns the gRPC code that the caller sees, if the application has determined it.
func (o Outcome) findCode() (_ code.Code, ok bool) {
	if o.GRPCStatus != "" { // an error would allocate for every other exchange
		if number, err := strconv.ParseUint(o.GRPCStatus, 10, 31); err == nil {
			return code.Code(number), true
		}
	}
	if o.GRPC && o.Ending == carrierv1.Caught_ENDING_DROPPED {
		return code.Code_UNAVAILABLE, true
	}
	return code.Code_OK, false
}

// findClass returns the first digit of the HTTP status that describes o, or 0.
func (o Outcome) findClass() int {
	grpcCode, _ := o.findCode()
	switch grpcCode {
	case code.Code_OK:
		if o.Ending == carrierv1.Caught_ENDING_DROPPED {
			return 5
		}
		return o.Status / 100
	case code.Code_UNKNOWN, code.Code_DEADLINE_EXCEEDED, code.Code_UNIMPLEMENTED,
		code.Code_INTERNAL, code.Code_UNAVAILABLE, code.Code_DATA_LOSS:
		return 5
	}
	return 4
}
