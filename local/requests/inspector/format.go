package inspector

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"iter"
	"mime"
	"mime/multipart"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"

	"trivet/client/capture"
	"trivet/internal/http/http1"
	"trivet/internal/http/httpbody"
	"trivet/internal/stringsx"
)

// Limits of the display. Exports contain the whole captured body.
const (
	// maxShown is the number of bytes of text per body, and maxHex of binary data per section.
	maxShown = 256 << 10
	maxHex   = 4 << 10
	// maxSections is the number of parts or gRPC messages, and maxPairs of form fields.
	maxSections = 100
	maxPairs    = 1000
	// maxDepth is the nesting that is indented. Indentation grows with its square.
	maxDepth = 32
)

// grpcPrefixSize is the size in bytes of the flags and length before a gRPC message.
const grpcPrefixSize = 5

const omittedNote = "The rest is not shown. Export as HAR to get all captured bytes."

// A Section is a formatted body, part or gRPC message. It has either Text or Pairs.
type Section struct {
	Title string
	// Format is "JSON", "XML", "form", "protobuf", "text" or "hex".
	Format string
	Text   string
	Pairs  capture.Fields
	// Note describes an omission.
	Note string
}

// Body returns the formatted beginning of the content.
func (m Message) Body() []Section {
	var sections []Section
	switch kind, params, _ := mime.ParseMediaType(m.Header.Get("content-type")); {
	case m.Content == "":
		return nil
	case strings.HasPrefix(kind, "multipart/"):
		sections = formatParts(m.Content, params["boundary"])
	case m.binary && isFramed(m.Header):
		sections = formatFrames([]byte(m.Content))
	}
	if len(sections) == 0 {
		sections = []Section{formatData(m.Content, m.Header.Get("content-type"))}
	}
	room := maxShown
	for i := range sections {
		s := &sections[i]
		if len(s.Text) > room {
			s.Text, s.Note = trimPartialRune(s.Text[:room]), omittedNote
			return sections[:i+1]
		}
		room -= len(s.Text)
	}
	return sections
}

// isSmallForm reports whether data is a URL-encoded form that can be shown in full.
func isSmallForm(data string) bool {
	return len(data) <= maxShown && strings.Count(data, "&") < maxPairs && beginsForm(data)
}

func formatData(data, contentType string) Section {
	// The content type is often wrong, so each format must also parse.
	kind, _, _ := mime.ParseMediaType(contentType)
	if text, ok := indentJSON(data); ok {
		return Section{Format: "JSON", Text: text}
	}
	var out bytes.Buffer
	switch {
	case strings.Contains(kind, "proto") && formatProto(&out, []byte(data), 0):
		return Section{Format: "protobuf", Text: out.String()}
	case !isText(data):
		s := Section{Format: "hex", Text: hex.Dump([]byte(data[:min(len(data), maxHex)]))}
		if len(data) > maxHex {
			s.Note = omittedNote
		}
		return s
	case kind == "application/x-www-form-urlencoded" && isSmallForm(data):
		return Section{Format: "form", Pairs: parsePairs(data)}
	case strings.HasSuffix(kind, "xml") && indentXML(&out, data):
		return Section{Format: "XML", Text: out.String()}
	}
	return Section{Format: "text", Text: data}
}

// parsePairs decodes a query or a form, keeping its order and any invalid escapes.
func parsePairs(s string) (pairs capture.Fields) {
	unescape := func(s string) string {
		return string(http1.AppendUnescaped(nil, []byte(strings.ReplaceAll(s, "+", " "))))
	}
	for _, pair := range strings.SplitN(s, "&", maxPairs) {
		name, value, _ := strings.Cut(pair, "=")
		if pair != "" {
			pairs = append(pairs, capture.Field{Name: unescape(name), Value: unescape(value)})
		}
	}
	return pairs
}

// indentJSON changes only white space, so numbers and duplicate names survive.
func indentJSON(s string) (string, bool) {
	for i, depth, added := 0, 0, 0; i < len(s); i++ {
		switch s[i] {
		case '"':
			i = findStringEnd(s, i+1)
		case '{', '[':
			depth++
			added += 2 * depth
		case '}', ']':
			depth--
		case ',':
			added += depth
		}
		if depth > maxDepth || added > maxDecoded {
			return "", false
		}
	}
	var out bytes.Buffer
	err := json.Indent(&out, []byte(strings.TrimSpace(s)), "", "  ")
	return out.String(), err == nil
}

// indentXML copies the source of each token, because an Encoder rewrites namespaces.
func indentXML(out *bytes.Buffer, s string) bool {
	d := xml.NewDecoder(strings.NewReader(s))
	depth, inLeaf := 0, false
	for out.Len() <= maxShown {
		start := d.InputOffset()
		token, err := d.Token()
		if err != nil || depth > maxDepth {
			return errors.Is(err, io.EOF)
		}
		source, indent, inline := s[start:d.InputOffset()], depth, false
		switch token.(type) {
		case xml.StartElement:
			depth, inLeaf = depth+1, true
		case xml.EndElement:
			depth--
			indent, inline, inLeaf = depth, inLeaf, false
		case xml.CharData:
			// The text of an element without children stays on the line of its tags.
			inline = inLeaf
		}
		if strings.TrimSpace(source) == "" {
			continue
		}
		if !inline && out.Len() > 0 {
			out.WriteString("\n" + strings.Repeat("  ", indent))
		}
		out.WriteString(source)
	}
	return true
}

func formatParts(body, boundary string) (sections []Section) {
	r := multipart.NewReader(strings.NewReader(body), boundary)
	for {
		part, err := r.NextRawPart()
		if err != nil || len(sections) == maxSections {
			if len(sections) > 0 && !errors.Is(err, io.EOF) {
				sections[len(sections)-1].Note = omittedNote
			}
			return sections
		}
		data, err := io.ReadAll(part)
		s := formatData(string(data), part.Header.Get("Content-Type"))
		s.Title = cmp.Or(part.FormName(), fmt.Sprint("Part ", len(sections)+1))
		if name := part.FileName(); name != "" {
			s.Title += fmt.Sprintf(" (%s, %s)", name, stringsx.Bytes(uint64(len(data))))
		}
		if err != nil {
			s.Note = "This part is incomplete."
		}
		sections = append(sections, s)
	}
}

// isFramed reports whether a body consists of messages with gRPC's prefix.
func isFramed(h capture.Fields) bool {
	kind := strings.ToLower(h.Get("content-type"))
	isBase64 := strings.HasPrefix(kind, "application/grpc-web-text")
	return !isBase64 && (strings.HasPrefix(kind, "application/grpc") || strings.HasPrefix(kind, "application/connect+"))
}

// decodeMessage is like [httpbody.Decode], but also decompresses gRPC messages. The result is a valid body.
func decodeMessage(m *capture.Message) (out []byte, err error) {
	body, err := httpbody.Decode(m.Body, listCodings(m.Header))
	coding := cmp.Or(m.Header.Get("grpc-encoding"), m.Header.Get("connect-content-encoding"))
	if coding == "" || !isFramed(m.Header) {
		return body, err
	}
	for len(body) >= grpcPrefixSize {
		if len(out) > maxDecoded {
			return out, fmt.Errorf("the messages exceed %d MiB", maxDecoded>>20)
		}
		message, rest, _ := cutFrame(body)
		if compressed := body[0]&1 != 0; compressed {
			data, dataErr := httpbody.Decode(message, []string{coding})
			out = append(binary.BigEndian.AppendUint32(append(out, body[0]&^1), uint32(len(data))), data...)
			err = cmp.Or(err, dataErr)
		} else {
			out = append(out, body[:grpcPrefixSize+len(message)]...)
		}
		body = rest
	}
	return append(out, body...), err
}

// cutFrame returns the first message of body, which must have a whole prefix, and its declared size.
func cutFrame(body []byte) (message, rest []byte, size uint64) {
	size = uint64(binary.BigEndian.Uint32(body[1:]))
	end := min(uint64(len(body)), grpcPrefixSize+size)
	return body[grpcPrefixSize:end], body[end:], size
}

// Parts returns the messages of a body with gRPC's framing, or else the whole body.
func (m Message) Parts() (parts []string) {
	body, isEncoded := decodeWebText(m)
	if !isEncoded {
		if !isFramed(m.Header) || isText(m.Content) {
			return []string{m.Content}
		}
		body = []byte(m.Content)
	}
	for len(body) >= grpcPrefixSize {
		message, rest, _ := cutFrame(body)
		parts, body = append(parts, string(message)), rest
	}
	if len(body) > 0 || parts == nil {
		parts = append(parts, string(body))
	}
	return parts
}

// decodeWebText returns the frames of gRPC-Web's text format. It reports whether m has that.
func decodeWebText(m Message) (body []byte, ok bool) {
	if !strings.HasPrefix(m.Header.Get("content-type"), "application/grpc-web-text") {
		return nil, false
	}
	for chunk := range strings.FieldsFuncSeq(m.Content, func(r rune) bool { return r == '=' }) { // each frame may be padded
		var err error
		if body, err = base64.RawStdEncoding.AppendDecode(body, []byte(chunk)); err != nil {
			return nil, false
		}
	}
	return body, true
}

func formatFrames(body []byte) (sections []Section) {
	for decoded := 0; len(body) >= grpcPrefixSize && len(sections) < maxSections && decoded < maxShown; {
		data, rest, size := cutFrame(body)
		s := formatData(string(data), "application/protobuf")
		s.Title = fmt.Sprintf("Message %d (%s)", len(sections)+1, stringsx.Bytes(size))
		if uint64(len(data)) < size {
			s.Note = "This message is incomplete."
		}
		sections, body, decoded = append(sections, s), rest, decoded+len(data)
	}
	if len(body) > 0 && len(sections) > 0 {
		sections[len(sections)-1].Note = omittedNote
	}
	return sections
}

// formatProto prints a message without its schema, like protoc --decode_raw. If b is not
// a message, it returns false and leaves out unchanged.
func formatProto(out *bytes.Buffer, b []byte, depth int) bool {
	if depth > maxDepth || !IsProto(b) {
		return false
	}
	for f := range ProtoFields(b, depth) {
		fmt.Fprintf(out, "%*s%d: ", 2*depth, "", f.Number)
		if f.Message == nil {
			fmt.Fprintln(out, f.Text)
		} else {
			out.WriteString("{\n")
			formatProto(out, f.Message, depth+1)
			fmt.Fprintf(out, "%*s}\n", 2*depth, "")
		}
		if out.Len() > maxShown {
			break
		}
	}
	return true
}

// A ProtoField is a field of a protobuf message whose schema is not known.
type ProtoField struct {
	Number int
	// Message is the value if that looks like a message. Otherwise Text has it, as a number or a quoted string.
	Message []byte
	Text    string
}

// ProtoFields yields the fields of b, which [IsProto] must have accepted. depth is the number of
// messages that enclose b.
func ProtoFields(b []byte, depth int) iter.Seq[ProtoField] {
	return func(yield func(ProtoField) bool) {
		for more := true; more && len(b) > 0; {
			number, kind, tagSize := protowire.ConsumeTag(b)
			f, value := ProtoField{Number: int(number)}, b[tagSize:]
			b = value[protowire.ConsumeFieldValue(number, kind, value):]
			switch kind {
			case protowire.VarintType:
				v, _ := protowire.ConsumeVarint(value)
				f.Text = fmt.Sprint(int64(v))
			case protowire.Fixed32Type:
				f.Text = fmt.Sprintf("0x%08x", binary.LittleEndian.Uint32(value))
			case protowire.Fixed64Type:
				f.Text = fmt.Sprintf("0x%016x", binary.LittleEndian.Uint64(value))
			default:
				f.Message, _ = protowire.ConsumeBytes(value)
				// A line feed is also the tag of a string in field 1.
				looksLikeText := isText(string(f.Message)) && !bytes.HasPrefix(f.Message, []byte("\n"))
				if depth == maxDepth || !IsProto(f.Message) || looksLikeText {
					f.Message, f.Text = nil, fmt.Sprintf("%q", f.Message)
				}
			}
			more = yield(f)
		}
	}
}

// IsProto reports whether b is a valid protobuf message without groups.
func IsProto(b []byte) bool {
	for len(b) > 0 {
		_, kind, n := protowire.ConsumeField(b)
		if n < 0 || kind == protowire.StartGroupType {
			return false
		}
		b = b[n:]
	}
	return true
}
