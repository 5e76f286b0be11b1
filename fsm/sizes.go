package fsm

import (
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	commandv1 "trivet/proto/trivet/command/v1"
)

// Size limits on untrusted input, in bytes unless noted.
const (
	// maxText bounds names and versions, and maxLine all other strings. Environments
	// are bounded only in total.
	maxText = 512
	maxLine = 4096
	// maxEntries bounds the number of elements in a list or map.
	maxEntries = 1024
	// maxResultText bounds a result's message and hint, which may quote the request.
	maxResultText = 1024

	maxClientBytes = 16 << 10
	maxAgentBytes  = 256 << 10
	maxSpecBytes   = 64 << 10
	maxNodeBytes   = 16 << 10
	maxServerBytes = 16 << 10
	maxReviewBytes = 384 << 10
	maxSealedBytes = 384 << 10
)

// exemptFields are not checked individually: environments are bounded in total, and
// messages are truncated.
var exemptFields = map[protoreflect.Name]bool{"environment": true, "message": true}

// checkSize rejects a message that exceeds limit or has an oversized field.
func (t *tx) checkSize(noun string, m proto.Message, limit int) *commandv1.Result {
	if size := proto.Size(m); size > limit {
		return reject(commandv1.Code_CODE_INVALID_ARGUMENT, ReasonTooLarge, "%s of %d bytes is larger than %d", noun, size, limit)
	}
	if problem := t.enc.oversized(m.ProtoReflect()); problem != "" {
		return reject(commandv1.Code_CODE_INVALID_ARGUMENT, ReasonTooLarge, "%s: %s", noun, problem)
	}
	return nil
}

// oversized describes the lowest-numbered field that is too large, or returns "".
// The result is the same on every replica.
func (e *encoder) oversized(m protoreflect.Message) string {
	for _, fd := range e.sortedFields(m.Descriptor()) {
		if exemptFields[fd.Name()] || !m.Has(fd) {
			continue
		}
		var problem string
		v := m.Get(fd)
		switch {
		case fd.IsMap():
			problem = e.oversizedMap(fd, v.Map())
		case fd.IsList():
			problem = e.oversizedList(fd, v.List())
		default:
			problem = e.oversizedValue(fd, v)
		}
		if problem != "" {
			return fmt.Sprintf("%s %s", fd.Name(), problem)
		}
	}
	return ""
}

func (e *encoder) oversizedValue(fd protoreflect.FieldDescriptor, v protoreflect.Value) string {
	switch fd.Kind() {
	case protoreflect.StringKind:
		if n := len(v.String()); n > maxLine {
			return fmt.Sprintf("is longer than %d bytes", maxLine)
		}
	case protoreflect.MessageKind:
		return e.oversized(v.Message())
	}
	return ""
}

func (e *encoder) oversizedList(fd protoreflect.FieldDescriptor, l protoreflect.List) string {
	if l.Len() > maxEntries {
		return fmt.Sprintf("has %d entries, more than %d", l.Len(), maxEntries)
	}
	if fd.Kind() != protoreflect.StringKind && fd.Kind() != protoreflect.MessageKind {
		return ""
	}
	for i := range l.Len() {
		if problem := e.oversizedValue(fd, l.Get(i)); problem != "" {
			return problem
		}
	}
	return ""
}

// oversizedMap returns the problem that sorts first, so that the result does not
// depend on map order.
func (e *encoder) oversizedMap(fd protoreflect.FieldDescriptor, m protoreflect.Map) (problem string) {
	if m.Len() > maxEntries {
		return fmt.Sprintf("has %d entries, more than %d", m.Len(), maxEntries)
	}
	keepFirst := func(p string) {
		if p != "" && (problem == "" || p < problem) {
			problem = p
		}
	}
	m.Range(func(k protoreflect.MapKey, v protoreflect.Value) bool {
		keepFirst(e.oversizedValue(fd.MapKey(), k.Value()))
		keepFirst(e.oversizedValue(fd.MapValue(), v))
		return true
	})
	return problem
}

func checkSealedSize(b []byte) *commandv1.Result {
	if len(b) > maxSealedBytes {
		return environmentSizeError(len(b), maxSealedBytes)
	}
	return nil
}

func environmentSizeError(size, limit int) *commandv1.Result {
	return withHint(invalid(
		"an environment of %d bytes is larger than %d", size, limit), "retry without the environment")
}

// checkLengths rejects values longer than maxText. Its arguments alternate between
// field names and values.
func checkLengths(pairs ...string) *commandv1.Result {
	for i := 0; i+1 < len(pairs); i += 2 {
		if len(pairs[i+1]) > maxText {
			return reject(commandv1.Code_CODE_INVALID_ARGUMENT, ReasonTooLarge, "%s of %d bytes is longer than %d", pairs[i], len(pairs[i+1]), maxText)
		}
	}
	return nil
}

// truncate shortens s to at most limit bytes without splitting a rune. A shortened result does
// not keep s in memory.
func truncate(s string, limit int) string {
	if len(s) > limit {
		return strings.Clone(strings.ToValidUTF8(s[:limit], ""))
	}
	return s
}
