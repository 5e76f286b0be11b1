package inspector

import (
	"cmp"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/internal/errs"
	"trivet/internal/stringsx"
)

// maxListedTarget is the number of bytes of a target that are masked for each refresh of a list.
const maxListedTarget = 1024

// Limits of a [Summary], in characters.
const maxMethodLength, maxTargetLength = 20, 200

// A Summary is an exchange in a list.
type Summary struct {
	// ReplayOf is the ID of the request that this one repeats, or empty.
	ID, ReplayOf string
	capture.Destination
	// Method and Target are abbreviated.
	Intercept, Method, Target string
	// Status is the HTTP status code, or 0. GRPCStatus is a name such as "NotFound", or empty.
	Status     int
	GRPCStatus string
	// Pending is set while the exchange is in progress, and Aborted if it ended early.
	Pending, Aborted bool
	// Pod is set if the exchange was caught there. Ending then says why it is Aborted.
	Pod    string
	Ending capture.Ending
	Start  time.Time
	// Duration is the time so far if Pending is set.
	Duration time.Duration
}

// Failed reports whether the exchange ended early or with an error status.
func (s Summary) Failed() bool {
	grpcFailed := s.GRPCStatus != "" && s.GRPCStatus != codes.OK.String()
	return s.Aborted || s.Status >= http.StatusBadRequest || grpcFailed
}

func abbreviate(s string, characters int) string {
	if len(s) <= characters {
		return s
	}
	return fmt.Sprintf("%.*s", characters, s)
}

func summarize(id string, e *capture.Exchange) Summary {
	var m masker
	target := e.Target[:min(len(e.Target), maxListedTarget)]
	m.learnHeads(target, e)
	return newSummary(id, e, m.maskTarget(target))
}

func newSummary(id string, e *capture.Exchange, maskedTarget string) Summary {
	s := Summary{
		ID:          id,
		ReplayOf:    e.ReplayOf,
		Destination: e.Destination,
		Intercept:   e.Intercept,
		Status:      e.Status,
		Start:       e.Start,
		Duration:    e.Total,
		Method:      abbreviate(e.Method, maxMethodLength),
		Target:      abbreviate(maskedTarget, maxTargetLength),
		Pending:     !e.Done,
		Aborted:     e.Done && !e.Response.Complete,
		Pod:         e.Pod,
		Ending:      e.Ending,
	}
	grpcStatus := cmp.Or(e.Response.Trailer.Get("grpc-status"), e.Response.Header.Get("grpc-status"))
	if grpcStatus == "" {
		return s
	}
	if code, err := strconv.ParseUint(grpcStatus, 10, 32); err == nil {
		s.GRPCStatus = codes.Code(code).String()
	}
	return s
}

// matchFilter reports whether e satisfies all lower-case terms. It searches masked text,
// so that a filter cannot probe a credential.
func matchFilter(e *capture.Exchange, s Summary, terms []string) bool {
	if len(terms) == 0 {
		return true
	}
	r := maskRequest(e)
	for _, term := range terms {
		if term, negated := strings.CutPrefix(term, "-"); term != "" && matchTerm(r, s, term) == negated {
			return false
		}
	}
	return true
}

func matchTerm(r *maskedRequest, s Summary, term string) bool {
	switch name, value, qualified := strings.Cut(term, ":"); {
	case term == "is:failed":
		return s.Failed()
	case term == "is:pending":
		return s.Pending
	case term == "is:replay":
		return s.ReplayOf != ""
	case term == "is:caught":
		return s.Pod != ""
	case qualified && name == "intercept":
		return strings.EqualFold(s.Intercept, value)
	case qualified && name == "workload":
		return strings.EqualFold(s.Workload, value)
	case qualified && name == "namespace":
		return strings.EqualFold(s.Namespace, value)
	case qualified && name == "status":
		// "status:5" and "status:5xx" both select a class.
		return strings.HasPrefix(strconv.Itoa(s.Status), strings.TrimRight(value, "x")) || strings.EqualFold(s.GRPCStatus, value)
	case qualified && r.header.Get(name) != "":
		// Any other qualifier names a header.
		return strings.Contains(strings.ToLower(r.header.Get(name)), value)
	}
	line := fmt.Sprintf("%s %s %d %dxx %s", s.Method, r.target, s.Status, s.Status/100, s.GRPCStatus)
	return strings.Contains(strings.ToLower(line), term)
}

// Phases divides the duration of an exchange, as in HAR.
type Phases struct{ Send, Wait, Receive time.Duration }

func splitPhases(t capture.Timing) Phases {
	firstByte := cmp.Or(t.FirstByte, t.Total)
	send := min(t.Sent, firstByte) // a response can overlap its request
	return Phases{send, firstByte - send, t.Total - firstByte}
}

// A Detail is an exchange prepared for display.
type Detail struct {
	Summary
	Phases
	// Cluster is [capture.Store.Cluster].
	Cluster           string
	FullTarget, Proto string
	// From is empty for a replay. To is the address of the local process, or names the pod.
	From, To          string
	Wiretap           bool
	Query             capture.Fields
	Request, Response Message
	// Masked is set if a value is hidden.
	Masked bool
	// Unreplayable is the reason that the request cannot be sent again, or empty.
	Unreplayable string
	// Routes has the values of --route by which the request was selected.
	Routes []string
	// Node runs the Pod, and NodeStart is Start on its clock. The history keeps neither.
	Node      string
	NodeStart time.Time

	exchange *capture.Exchange
}

// Reveal returns d without masking. The values that a file has masked stay so.
func (d Detail) Reveal() Detail {
	body := bodyMemo{text: *d.Response.plain, isWhole: !d.Response.Partial, binary: d.Response.binary}
	memo := &maskMemo{finder: finder(d.exchange.Masking), body: body}
	return describeWith(masker{reveal: true, memo: memo}, d.ID, d.exchange)
}

// A Message is a request or response prepared for display.
type Message struct {
	Header, Trailer capture.Fields
	// Size is the number of body bytes on the wire, and Codings their compression.
	Size    uint64
	Codings string
	// Content is the captured body without Codings.
	Content string
	// Partial is set if Content lacks some of the body, and Notes describes all omissions.
	Partial bool
	Notes   []string

	// plain is Content without masking. It is a pointer, so that printing a Message does not show it.
	plain  *string
	binary bool
}

func describe(id string, e *capture.Exchange, reveal bool) Detail {
	return describeWith(masker{reveal: reveal}, id, e)
}

// describeWith returns e for display. m must not have been used.
func describeWith(m masker, id string, e *capture.Exchange) Detail {
	r := prepareRequest(e, m)
	_, query, _ := strings.Cut(r.target, "?")
	d := Detail{
		Summary:    newSummary(id, e, r.target),
		Phases:     splitPhases(e.Timing),
		FullTarget: r.target,
		Proto:      e.Proto,
		To:         e.Address,
		Wiretap:    e.Wiretap,
		Query:      parsePairs(query),
		Cluster:    e.Cluster,
		Routes:     e.Masking.Routes,
		exchange:   e,
		Request:    describeMessage(e, &e.Request, r.maskedMessage),
		Response:   describeMessage(e, &e.Response, r.response),
	}
	d.Masked = r.replaced
	if m.reveal { // a summary is always masked
		d.Summary = summarize(id, e)
	}
	if e.From.IsValid() {
		d.From = e.From.String()
	}
	if e.Pod != "" {
		d.To = "pod " + e.Pod
	}
	if err := checkReplayable(e); err != nil {
		d.Unreplayable = errs.From(err).Message
	}
	return d
}

func describeMessage(e *capture.Exchange, raw *capture.Message, masked maskedMessage) Message {
	return Message{
		Header: masked.header, Trailer: masked.trailer, Size: uint64(raw.Size), Codings: strings.Join(listCodings(masked.header), ", "),
		Content: masked.body, plain: new(masked.plain), binary: masked.binary,
		Partial: isPartial(raw, masked), Notes: listOmissions(e, raw, masked),
	}
}

func isPartial(raw *capture.Message, masked maskedMessage) bool {
	return !raw.Complete || raw.Size > int64(len(raw.Body)) || masked.undecoded != nil
}

var endingNotes = map[capture.Ending]string{
	capture.Dropped:    "The application closed or reset the connection without a complete response.",
	capture.Abandoned:  "The caller gave up before the response was complete.",
	capture.Unfinished: "The application had not completed its response when the request was caught.",
}

// listOmissions describes the ways in which masked falls short of a message of e.
func listOmissions(e *capture.Exchange, raw *capture.Message, masked maskedMessage) (notes []string) {
	connected := e.Method == http.MethodConnect && e.Status/100 == 2
	switch isResponse := raw == &e.Response; {
	case isResponse && e.Ending != "":
		notes = append(notes, endingNotes[e.Ending])
	case isResponse && e.Status == 0 && e.Done:
		notes = append(notes, "The exchange ended without a response.")
	case isResponse && e.Status == 0:
		notes = append(notes, "Waiting for the local process to respond.")
	case isResponse && (connected || e.Status == http.StatusSwitchingProtocols):
		// A successful CONNECT starts a tunnel, which ends HTTP on the connection as an upgrade does.
		notes = append(notes, "The connection switched protocols. The data that followed is not part of this capture.")
	case !raw.Complete && e.Done:
		notes = append(notes, "The exchange ended before this message was complete.")
	case !raw.Complete:
		notes = append(notes, "This message is still arriving.")
	}
	if raw.FieldsTruncated {
		notes = append(notes, "The headers were too large to capture in full.")
	}
	if kept := uint64(len(raw.Body)); uint64(raw.Size) > kept {
		lost := uint64(raw.Size) - kept
		notes = append(notes, fmt.Sprintf("The body is truncated at %s and lacks its last %s.", stringsx.Bytes(kept), stringsx.Bytes(lost)))
	}
	if masked.undecoded != nil {
		notes = append(notes, fmt.Sprintf("Some or all of the body is omitted: %v.", masked.undecoded))
	}
	return notes
}
