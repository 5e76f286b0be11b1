package inspector

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"golang.org/x/net/http/httpguts"
	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/internal/errs"
)

// A Draft is a request as editable text, with placeholders for its credentials.
type Draft struct {
	Method, Target string
	// Header has one "Name: value" per line.
	Header string
	Body   string
	// KeepBody is set if the body is not text. Body is then unused.
	KeepBody bool
}

func badEditf(format string, args ...any) *errs.Error {
	return errs.Errorf(codes.InvalidArgument, format, args...)
}

func notReplayablef(format string, args ...any) *errs.Error {
	return errs.Errorf(codes.FailedPrecondition, format, args...).WithHint("send the request again from its caller")
}

// checkReplayable refuses a request that would differ from the original if it were sent.
func checkReplayable(e *capture.Exchange) error {
	switch {
	case e.Request.Size > capture.MaxBody:
		return notReplayablef("the request body was truncated at %d MiB", capture.MaxBody>>20)
	case e.Request.FieldsTruncated:
		return notReplayablef("the request headers were truncated")
	case !e.Request.Complete && e.Pod != "":
		return notReplayablef("the caller had not sent all of the request")
	case !e.Request.Complete:
		return notReplayablef("the request has not arrived in full")
	}
	return checkSyntax(e, notReplayablef)
}

func checkSyntax(e *capture.Exchange, errorf func(string, ...any) *errs.Error) error {
	switch {
	case !httpguts.ValidHeaderFieldName(e.Method):
		return errorf("invalid method %.20q", e.Method)
	case e.Target == "" || strings.ContainsFunc(e.Target, func(r rune) bool { return r <= ' ' || r == 0x7f }):
		return errorf("the path is empty or has an unescaped space or control character")
	}
	for _, f := range slices.Concat(e.Request.Header, e.Request.Trailer) {
		if !httpguts.ValidHeaderFieldName(f.Name) || !httpguts.ValidHeaderFieldValue(f.Value) {
			return errorf("invalid header %.40q", f.Name)
		}
	}
	return nil
}

func (r *maskedRequest) buildDraft(method string) Draft {
	d := Draft{Method: method, Target: r.target, KeepBody: r.binary || r.undecoded != nil}
	for _, f := range r.header.Without("content-length") {
		d.Header += f.Name + ": " + f.Value + "\n"
	}
	if !d.KeepBody {
		d.Body = r.body
	}
	return d
}

var lineEnds = strings.NewReplacer("\r\n", "\n", "\r", "\n")

// normalizeText makes the changes that JSON and a browser's text field make.
func normalizeText(s string) string { return lineEnds.Replace(string([]rune(s))) }

// applyDraft changes the request of e. The parts that were not edited keep their bytes.
func applyDraft(e *capture.Exchange, d Draft) error {
	r, used := maskRequest(e), map[secret]bool{}
	var targetErr, headerErr, bodyErr error
	e.Method = strings.TrimSpace(d.Method)
	if d.Target != normalizeText(r.target) {
		if !strings.HasPrefix(d.Target, "/") {
			return badEditf("the path must begin with /").WithHint("a replay always goes to the local process; edit the Host header to change the host name")
		}
		e.Target, targetErr = r.restore(d.Target, used)
	}
	e.Request.Header, headerErr = r.parseHeader(d.Header, used)
	if body := normalizeText(d.Body); !d.KeepBody && body != normalizeText(r.body) {
		body, bodyErr = r.restore(restoreLineEnds(body, r.body), used)
		e.Request.Body, e.Request.Header = []byte(body), e.Request.Header.Without("content-encoding", "transfer-encoding")
	} else if codings := listCodings(r.header); len(codings) > 0 && !slices.Equal(codings, listCodings(e.Request.Header)) {
		// The replay's capture would show compressed bytes, which cannot be masked.
		bodyErr = badEditf("the body is still compressed").WithHint("keep Content-Encoding, or edit the body to send it uncompressed")
	}
	if err := cmp.Or(targetErr, headerErr, bodyErr, checkSyntax(e, badEditf)); err != nil {
		return err
	}
	return r.checkStillMasked(d, maskRequest(e), used)
}

// restoreLineEnds gives each edited line the ending that it had in original, or else that
// of the first line. Multipart bodies depend on CRLF and may contain files without it.
func restoreLineEnds(edited, original string) string {
	if !strings.Contains(original, "\r\n") {
		return edited
	}
	lines, ending := map[string][]string{}, ""
	for line := range strings.Lines(original) {
		key := lineEnds.Replace(line)
		lines[key], ending = append(lines[key], line), cmp.Or(ending, line[len(strings.TrimRight(line, "\r\n")):])
	}
	var out strings.Builder
	for line := range strings.Lines(edited) {
		if same := lines[line]; len(same) > 0 {
			out.WriteString(same[0])
			lines[line] = same[1:]
		} else {
			out.WriteString(strings.Replace(line, "\n", ending, 1))
		}
	}
	return out.String()
}

func (r *maskedRequest) parseHeader(text string, used map[secret]bool) (header capture.Fields, err error) {
	originals := map[string]string{}
	for _, f := range r.header {
		originals[normalizeText(f.Value)] = f.Value
	}
	size := 0
	for line := range strings.Lines(normalizeText(text)) {
		if line = strings.Trim(line, whiteSpace); line == "" {
			continue
		}
		name, value, ok := strings.Cut(line, ":")
		if !ok {
			return nil, badEditf("invalid header line %.40q", line).WithHint("write one header per line, as Name: value")
		}
		value = strings.Trim(value, whiteSpace)
		if value, err = r.restore(cmp.Or(originals[value], value), used); err != nil {
			return nil, err
		}
		size += len(name) + len(value)
		if size > capture.MaxHead {
			return nil, badEditf("the headers exceed %d KiB", capture.MaxHead>>10)
		}
		header = append(header, capture.Field{Name: name, Value: value})
	}
	return header, nil
}

// minRevealed is the length in bytes below which a value may be the number of a placeholder.
const minRevealed = 3

// checkStillMasked refuses an edit that would reveal a credential in the replay's capture.
func (r *maskedRequest) checkStillMasked(d Draft, edited *maskedRequest, used map[secret]bool) error {
	typed, after := fmt.Sprint(d, r.target, r.header, r.body), fmt.Sprint(edited.target, edited.header, edited.body)
	for s := range used {
		if len(s.value) >= minRevealed && strings.Contains(after, s.value) && !strings.Contains(typed, s.value) {
			return badEditf("%s would be visible in its new place", r.assignPlaceholder(s)).WithHint("leave the placeholder where it was, or type the value")
		}
	}
	return nil
}
