package inspector

import (
	"cmp"
	"encoding/binary"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"fmt"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/internal/errs"
	"trivet/internal/lazyregexp"
)

var (
	// Placeholder matches the text that stands for a masked value.
	Placeholder = lazyregexp.New(regexp.QuoteMeta(placeholderPrefix) + `\d+\*`)
	// labeledPlaceholder matches the word before a placeholder, and the placeholder with the quotes
	// that it may have in JSON.
	labeledPlaceholder = lazyregexp.New(`(\w*)\W*?(` + Placeholder.String() + `)"?`)
)

// HasPlaceholder reports whether [Placeholder] matches in s. It is faster if that does not.
func HasPlaceholder(s string) bool {
	return strings.Contains(s, placeholderPrefix) && Placeholder.MatchString(s)
}

// A Request is a recorded request for [History.Send] or a [Sender].
type Request struct {
	// Detail is the recording, masked. For a file, its ID is as in "bug.har#1".
	Detail
	// Repeats is nil unless the answer is from a program that its user edits in place. Earlier releases have put
	// further answers of the same build here, masked. They show what varies by itself.
	Repeats []Detail
	// MasksOthers is set if the recording may mask the credentials of other requests, which an answer does not.
	MasksOthers bool
	// Host is the host in the URL, and Asset marks a static file. Only a browser's requests have them.
	Host  string
	Asset bool
	// Err says why the request cannot be sent. NeedsSecrets is set if the reason is a masked value, and Damaged
	// if it is the state of the file.
	Err                   error
	NeedsSecrets, Damaged bool

	replay replayRequest
	// stored is set if the request lacks its content.
	stored *storedEntry
	// isMaskedInFile is set if the request comes from a file that trivet has written. original is then the capture
	// of its entry, if this machine has that, and recurring is as in [harSource].
	isMaskedInFile bool
	original       *capture.Exchange
	recurring      [][2]int
}

// RevealRecording returns the recording without masking, and whether this machine has its real values.
// Those of a response that somebody has edited in its file are not known.
func (r *Request) RevealRecording() (Detail, bool) {
	if !r.isMaskedInFile {
		return r.Reveal(), true
	}
	if r.original == nil {
		return r.Detail, false
	}
	saved := maskRequest(r.original, r.recurring...).response
	hasSameFields := slices.Equal(saved.header.Without("content-encoding", "transfer-encoding"), r.Response.Header) &&
		slices.Equal(saved.trailer, r.Response.Trailer)
	if !hasSameFields || saved.body != r.Response.Content {
		return r.Detail, false
	}
	return describe(r.ID, r.original, true), true
}

// MakeUnconditional removes the headers with which r asks for a body only if it has changed.
func (r *Request) MakeUnconditional() { r.replay.Unconditional = true }

// Load returns a request of the history. The fields of header replace those with the same names.
func (h *History) Load(id string, header capture.Fields) (*Request, error) {
	d, err := h.Get(id, false)
	r := &Request{Detail: d, replay: replayRequest{ID: id, Header: header}}
	if err != nil {
		return r, err
	}
	repeats, err := h.archive.readRepeats(id)
	if err != nil || repeats == nil {
		return r, err
	}
	var entry harEntry
	if err := convertEntry(id, d.exchange, &entry); err != nil {
		return r, err
	}
	r.Repeats, err = entry.describeRepeats(id, repeats)
	return r, err
}

// NewCall returns a request that sends one message to another gRPC method, with the destination and the headers of r.
func (h *History) NewCall(r *Request, method string, message []byte) (*Request, error) {
	r, err := r.Whole()
	if err != nil {
		return nil, err
	}
	e, err := r.replay.load(h.archive)
	if err != nil {
		return nil, err
	}
	body := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...)
	header := e.Request.Header.Without("content-length", "grpc-encoding", "grpc-timeout")
	e.Target = method
	e.Request = capture.Message{Header: header, Body: body, Size: int64(len(body)), Complete: true}
	return &Request{Detail: describe(r.ID, e, false), replay: replayRequest{ID: r.ID, Exchange: e}}, nil
}

// loadEntry returns the request of an entry that has passed its check. name labels it.
func (h *History) loadEntry(entry harEntry, name string, header capture.Fields, cluster string) (*Request, error) {
	r := entry.toRequest(name)
	if r.Damaged { // which matters only if it is to be sent
		return r, nil
	}
	e := r.replay.Exchange
	if entry.Source != nil {
		var err error
		r.MasksOthers = len(entry.Source.Recurring) > 0
		r.Repeats, err = entry.describeRepeats(name, entry.Source.Repeats)
		if err != nil {
			return nil, err
		}
	}
	e.Cluster = h.findCluster(e.Destination, cluster)
	r.replay.Header = header
	own, saved := h.findCapture(entry)
	sameDestination := own != nil && own.Namespace == e.Namespace && own.Workload == e.Workload && own.Port == e.Port
	whyMasked := "the original request is not on this machine"
	if sameDestination {
		r.original, r.recurring = own, entry.Source.Recurring
		e.Masking = own.Masking // an edit of the file must not get a real value shown
	}
	switch {
	case own == nil:
	case !sameDestination: // whoever edits a file must not choose who gets the credentials
		whyMasked = fmt.Sprintf("the original request was for port %d of %s/%s", own.Port, own.Namespace, own.Workload)
	case reflect.DeepEqual(*saved, entry.Request):
		// The capture has the exact bytes.
		r.replay.ID, r.replay.Exchange, r.Cluster = entry.Source.ID, nil, own.Cluster
		r.Err = checkReplayable(own)
		return r, nil
	default:
		unmask(e, own, entry.Source.Recurring)
		e.Cluster, whyMasked = own.Cluster, "the original request does not have them there"
	}
	r.Cluster = e.Cluster
	setHeader(e, header)
	r.Err = cmp.Or(r.Err, checkReplayable(e))
	if r.Err == nil {
		r.Err = checkUnmasked(e, entry.Source != nil && entry.Source.MaskedBinary, whyMasked)
		r.NeedsSecrets = r.Err != nil
	}
	return r, nil
}

// findCluster returns a cluster in which the user has a session or intercept of the workload, or else
// preferred. A file names none, because colleagues call the same cluster by different names.
func (h *History) findCluster(d capture.Destination, preferred string) (cluster string) {
	for _, p := range h.Processes {
		for _, o := range p.Origins {
			if o.Namespace == d.Namespace && o.Workload == d.Workload && (cluster == "" || o.Cluster == preferred) {
				cluster = o.Cluster
			}
		}
	}
	return cmp.Or(cluster, preferred)
}

// findCapture returns the capture from which entry was written, or nil, and the entry's request as it was then.
func (h *History) findCapture(entry harEntry) (own *capture.Exchange, saved *harHalf) {
	if entry.Source == nil {
		return nil, nil
	}
	own, err := h.read(entry.Source.ID, true)
	if err != nil || own.Start.Format(harTimeLayout) != entry.StartedDateTime { // another machine may have used the same ID
		return nil, nil
	}
	r := maskRequest(own, entry.Source.Recurring...)
	widenHeads(r)
	saved = new(harHalf)
	text, err := jsonv2.Marshal(harRequest(own, r), jsontext.AllowInvalidUTF8(true))
	if err != nil || jsonv2.Unmarshal(text, saved, harOptions) != nil {
		return nil, nil
	}
	return own, saved
}

// unmask replaces the placeholders in e, which is an edited copy of own. A placeholder gets its value
// only where own has it: in the same header, or in the URL or the body, and after the same word.
// Elsewhere, the value could be printed or reach a part of the program that stores it.
func unmask(e, own *capture.Exchange, recurring [][2]int) {
	var pairs []string
	masked := maskRequest(own, recurring...)
	for s := range masked.numbers {
		pairs = append(pairs, masked.assignPlaceholder(s), s.value)
	}
	values := strings.NewReplacer(pairs...)
	restore := func(edited, original string) string {
		places := map[[2]string]bool{}
		for _, match := range labeledPlaceholder.FindAllStringSubmatch(original, -1) {
			places[[2]string(match[1:])] = true
		}
		return labeledPlaceholder.ReplaceAllStringFunc(edited, func(text string) string {
			if places[[2]string(labeledPlaceholder.FindStringSubmatch(text)[1:])] {
				return values.Replace(text)
			}
			return text
		})
	}
	restoreFields := func(edited, original capture.Fields) {
		for i, f := range edited {
			for _, o := range original {
				if o.Is(f.Name) {
					edited[i].Value = restore(edited[i].Value, o.Value)
				}
			}
		}
	}
	e.Target, e.Request.Body = restore(e.Target, masked.target), []byte(restore(string(e.Request.Body), masked.body))
	restoreFields(e.Request.Header, masked.header)
	restoreFields(e.Request.Trailer, masked.trailer)
}

// checkUnmasked returns an error that lists the masked values of a request, why they have stayed
// masked, and how to supply them.
func checkUnmasked(e *capture.Exchange, maskedBinary bool, why string) error {
	var places, flags, hints []string
	for _, f := range e.Request.Header {
		isMasked := HasPlaceholder(f.Name) || HasPlaceholder(f.Value)
		if isMasked && !slices.Contains(places, "the header "+f.Name) {
			places = append(places, "the header "+f.Name)
			flags = append(flags, "-H "+errs.ShellQuote(f.Name+": "+schemePattern.FindString(f.Value)+"VALUE"))
		}
	}
	if flags != nil {
		hints = append(hints, "add "+strings.Join(flags, " "))
	}
	for _, part := range []capture.Field{
		{Name: "the URL", Value: e.Method + " " + e.Target},
		{Name: "the body", Value: string(e.Request.Body)},
		{Name: "the trailers", Value: fmt.Sprint(e.Request.Trailer)},
	} {
		unescaped := strings.ReplaceAll(strings.ReplaceAll(part.Value, "%2A", "*"), "%2a", "*") // as in a form
		if found := slices.Compact(Placeholder.FindAllString(unescaped, 10)); found != nil {
			places = append(places, part.Name)
			hints = append(hints, fmt.Sprintf("in the file, replace %s in %s", strings.Join(found, ", "), part.Name))
		}
	}
	if maskedBinary {
		places = append(places, "the binary body")
		hints = append(hints, "catch the request on this machine, because a binary body cannot be edited")
	}
	if places == nil {
		return nil
	}
	return errs.Errorf(codes.FailedPrecondition, "credentials are masked in %s, and %s", strings.Join(places, " and "), why).
		WithHint("%s", strings.Join(hints, "; "))
}
